# The servers that this host has joined. The agent also remembers other members.
# 'quorate join' with a new invitation replaces this file if none of them is left.

retry_join = ["127.0.0.31:8301"]
retry_interval = "5s"
enrollment { servers = ["127.0.0.31:8300"] }
