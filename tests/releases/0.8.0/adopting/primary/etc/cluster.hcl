# This host's membership in its cluster. It has secrets, so do not copy it to another
# host. It outranks your settings for TLS between agents, the gossip key and the default
# policy, which you may remove once 'quorate hosts' shows no adoption any more.

datacenter = "dc1"
server = true
acl { tokens { dns = "dccf36be-2ec1-4d1b-9bdf-772503504acc" } }

enrollment {
  host_token = "dccf36be-2ec1-4d1b-9bdf-772503504acc"
  servers = ["127.0.0.51:8300"]
  adopted {
    ca_file = "/etc/quorate.d/cluster/ca.pem"
    ca = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgViwNNngQLdb+w9OP
4n3ww8h7uWf3dL1SvaTGbXH3BNuhRANCAAQc8NZmPD/d7CR1x423R+cJ/dAS4T7m
KVX73klQPJR/pJVQ8dymt/SHewIIBjtFv+fNcnsQ6f5JqolYM7oKgKU2
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBqTCCAU6gAwIBAgIUT5qBJwRabjorF1GsBbF/WvYb4/QwCgYIKoZIzj0EAwIw
MTEvMC0GA1UEAwwmUXVvcmF0ZSBBZ2VudCBDQSAxNzk5NDE1NTA0IGRjMS5jb25z
dWwwIBcNNzAwMTAxMDAwMDAwWhgPMjA1NjEyMzExMzM4MjRaMDExLzAtBgNVBAMM
JlF1b3JhdGUgQWdlbnQgQ0EgMTc5OTQxNTUwNCBkYzEuY29uc3VsMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAEHPDWZjw/3ewkdceNt0fnCf3QEuE+5ilV+95JUDyU
f6SVUPHcprf0h3sCCAY7Rb/nzXJ7EOn+SaqJWDO6CoClNqNCMEAwDgYDVR0PAQH/
BAQDAgGGMB0GA1UdDgQWBBRPdWZ1UIyJ4hP/3cRk2RJfqaGSrTAPBgNVHRMBAf8E
BTADAQH/MAoGCCqGSM49BAMCA0kAMEYCIQDlmtEXV5+HvVROxAqlWMqXFKotl5kb
lG8ax+Ml/W13mQIhAM6L2eH1vbkimV6AUGHpbyh3T48DXZQ+fUy18U6hlBU6
-----END CERTIFICATE-----
END_OF_PEM
  }
}
