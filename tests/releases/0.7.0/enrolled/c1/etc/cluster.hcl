# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "c1"
bind_addr = "127.0.0.13"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "KJ5HbN3jyLE0mdaP6biuH2D6eIgWgWOqLa4Lf8lTNlM="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "f7404629-ebf3-4a79-a65f-7d2ec6f8e620" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "f7404629-ebf3-4a79-a65f-7d2ec6f8e620"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
