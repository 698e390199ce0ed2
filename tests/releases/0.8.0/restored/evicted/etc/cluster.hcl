# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "evicted"
bind_addr = "127.0.0.33"
datacenter = "dc1"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "vsKC8Zl+5wjAW93Tx1W0+k8XvHKl8cTQaCmxRrPfWZU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "59d6a233-f521-417d-acc6-95df52f96b97" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "59d6a233-f521-417d-acc6-95df52f96b97"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
