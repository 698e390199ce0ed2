# This host's membership in its cluster. You may change this file: quorate never
# rewrites it. It has secrets of this host, so do not copy it to another one.

data_dir = "/var/lib/quorate"
node_name = "c1"
bind_addr = "127.0.0.13"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "ojoKQ3FNgEKBgQMU4FDk82kaDqniw1HjUGmj/sbi1xU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "ba7d45cd-2cdc-4170-b572-cf08aa295752" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "ba7d45cd-2cdc-4170-b572-cf08aa295752"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
