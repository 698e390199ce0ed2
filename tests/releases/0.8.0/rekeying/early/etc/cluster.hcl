# This host's membership in its cluster. It has secrets, so do not copy it to another
# host. It outranks your settings for TLS between agents, the gossip key and the default
# policy, which you may remove once 'quorate hosts' shows no adoption any more.

datacenter = "dc1"
acl { tokens { dns = "3a597f72-e9a9-4513-af7b-2ae56ff60b3d" } }

enrollment {
  host_token = "3a597f72-e9a9-4513-af7b-2ae56ff60b3d"
  servers = ["127.0.0.51:8300"]
  adopted {
    ca_file = "/etc/quorate.d/cluster/ca.pem"
    encrypt = "ThisClusterHasNoGossipKeyAsOfYet"
  }
}
