# This host's membership in its cluster. You may change this file: quorate never
# rewrites it. It has secrets of this host, so do not copy it to another one.

data_dir = "/var/lib/quorate"
node_name = "s2"
bind_addr = "127.0.0.12"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "ojoKQ3FNgEKBgQMU4FDk82kaDqniw1HjUGmj/sbi1xU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "fd399883-c878-4d53-ae47-a7a5740e4afc" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "fd399883-c878-4d53-ae47-a7a5740e4afc"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
verify_incoming_rpc = true
auto_encrypt { allow_tls = true }

server = true
# Of three servers, a failed one is removed only when another one has replaced it.
autopilot { min_quorum = 3 }

# Snapshots are saved in the data directory. Set a command that copies them off this host.
snapshots {
  interval = "1h"
  retain = 24
  #command = ["rsync", "{}", "backup.example:quorate/"]
}

# The agent CA. Its private key is what makes this host a server.
connect {
  ca_config {
    root_cert = <<END_OF_PEM
-----BEGIN CERTIFICATE-----
MIIBqjCCAVCgAwIBAgIUMSe8Pap3kEBZcHA/O+QTwifh5MswCgYIKoZIzj0EAwIw
MjEwMC4GA1UEAwwnUXVvcmF0ZSBBZ2VudCBDQSAxNzk4NTA4MjEyIGVhc3QuY29u
c3VsMCAXDTI2MTIyOTAwMzY1MloYDzIwNTYxMjIxMDEzNjUyWjAyMTAwLgYDVQQD
DCdRdW9yYXRlIEFnZW50IENBIDE3OTg1MDgyMTIgZWFzdC5jb25zdWwwWTATBgcq
hkjOPQIBBggqhkjOPQMBBwNCAASkggAJP40PWay3Nzbos1Ru5nIwb2/1/NrwVE1C
UAf8bhBn/PFH4Gh+efNp/ZUTqIWsa79kSpm7y809YXK5dNuro0IwQDAOBgNVHQ8B
Af8EBAMCAYYwHQYDVR0OBBYEFGc2tWOC0nXDzIXeX9N+t9rUAFyDMA8GA1UdEwEB
/wQFMAMBAf8wCgYIKoZIzj0EAwIDSAAwRQIhAMcU6jG7Yju77ogC9VEv214iqvYP
0CkrfSUNWruPL7rdAiAA/+9Q2+32lL2SV1STqcT5LZSRH/taDYWjihRm05EFhw==
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgbEiUBPOUaaGDzkoB
RwWwgmGvOQvd9fcN84n0VxFn+AehRANCAASkggAJP40PWay3Nzbos1Ru5nIwb2/1
/NrwVE1CUAf8bhBn/PFH4Gh+efNp/ZUTqIWsa79kSpm7y809YXK5dNur
-----END PRIVATE KEY-----
END_OF_PEM
  }
}
