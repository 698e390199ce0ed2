# This host's membership in its cluster. It has secrets, so do not copy it to another
# host. It outranks your settings for TLS between agents, the gossip key and the default
# policy, which you may remove once 'quorate hosts' shows no adoption any more.

datacenter = "dc1"
acl { tokens { dns = "f89fcd77-1a72-48e3-967e-1d8b5337a13c" } }

enrollment {
  host_token = "f89fcd77-1a72-48e3-967e-1d8b5337a13c"
  servers = ["127.0.0.51:8300"]
  adopted {
    ca_file = "/etc/quorate.d/cluster/ca.pem"
    encrypt = "ThisClusterHasNoGossipKeyAsOfYet"
  }
}
