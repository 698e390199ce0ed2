# This host's membership in its cluster. It has secrets, so do not copy it to another
# host. It outranks your settings for TLS between agents, the gossip key and the default
# policy, which you may remove once 'quorate hosts' shows no adoption any more.

datacenter = "dc1"
server = true
acl { tokens { dns = "56a35e20-c686-4a95-bead-94260016bda1" } }

enrollment {
  host_token = "56a35e20-c686-4a95-bead-94260016bda1"
  servers = ["127.0.0.51:8300"]
  adopted {
    ca_file = "/etc/quorate.d/cluster/ca.pem"
    ca = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgfSIN+hQv4GDXJQYc
peugqTwQu45veiz8BK+z5P7gtEGhRANCAAT6rhMyO77obABRIcI2iEakEnZnBkfj
5wOwYisFvT+KIwdU1RFphGdcunhaDmz0Y8nb+hMhgo3y7J9bpz4gWb7V
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBpzCCAU6gAwIBAgIUdYFN/aydlhBbhc/c1xLSbjUFj5QwCgYIKoZIzj0EAwIw
MTEvMC0GA1UEAwwmUXVvcmF0ZSBBZ2VudCBDQSAxNzk5NDE1NTIxIGRjMS5jb25z
dWwwIBcNNzAwMTAxMDAwMDAwWhgPMjA1NjEyMzExMzM4NDFaMDExLzAtBgNVBAMM
JlF1b3JhdGUgQWdlbnQgQ0EgMTc5OTQxNTUyMSBkYzEuY29uc3VsMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAE+q4TMju+6GwAUSHCNohGpBJ2ZwZH4+cDsGIrBb0/
iiMHVNURaYRnXLp4Wg5s9GPJ2/oTIYKN8uyfW6c+IFm+1aNCMEAwDgYDVR0PAQH/
BAQDAgGGMB0GA1UdDgQWBBRfUMuZLRxNwGLuYwjEx4G3m+fMpzAPBgNVHRMBAf8E
BTADAQH/MAoGCCqGSM49BAMCA0cAMEQCIEHQFYHA2bW7dB0k9ND4X/Jaax4u+tjK
+2LkQkZ4bjXAAiB65LCteTOMwbc/Zes3e0nA93Fm7OVpd2csnJYzfdYytA==
-----END CERTIFICATE-----
END_OF_PEM
  }
}
