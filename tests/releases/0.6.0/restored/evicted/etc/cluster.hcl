# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens. It has secrets, so do not copy it to another host.

data_dir = "/var/lib/quorate"
node_name = "evicted"
bind_addr = "127.0.0.33"
datacenter = "dc1"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "hyFtpDF6lsyRovf3H/kCY/x+8m8REG+wvoo1gqNik3s="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "6e426562-689b-4b90-9f7b-fa424a5af1a2" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "6e426562-689b-4b90-9f7b-fa424a5af1a2"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
