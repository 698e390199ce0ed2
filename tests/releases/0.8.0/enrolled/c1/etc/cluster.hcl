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
encrypt = "vajC25agIddMt9TF63IAWd5BeRZtAQ/9EUmVU2VPXPE="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "e1a73af0-672d-441d-9cc3-f6b296e2fff2" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "e1a73af0-672d-441d-9cc3-f6b296e2fff2"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
