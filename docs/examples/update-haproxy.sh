#!/bin/bash
# A handler for `quorate watch`: writes the healthy instances of a service into HAProxy's
# configuration, and reloads HAProxy. See docs/guides/load-balancer.md.
set -euo pipefail
cd /etc/haproxy
instances=$(cat)

# A token that lacks a permission also gets an empty list. That mistake must not take the site down.
if [ "$(jq length <<<"$instances")" = 0 ]; then
    echo "no instance is registered or readable; keeping the old servers" >&2
    exit 1
fi

# Whoever registers an instance chooses its address, so accept only the characters of IP addresses and host names.
servers=$(jq -r '
    map(select(all(.Checks[]; .Status != "critical") and .Service.Port > 0)
        | (if .Service.Address == "" then .Node.Address else .Service.Address end) as $address
        | select($address | test("\\A[A-Za-z0-9.:-]+\\z"))
        | (if any(.Checks[]; .Status == "warning") then "Warning" else "Passing" end) as $status
        | {target: "\($address):\(.Service.Port)", weight: .Service.Weights[$status]})
    | unique_by(.target)[]
    | "    server \(.target) \(.target) weight \([.weight, 256] | min)"' <<<"$instances")

cat base.cfg - >haproxy.new <<END

listen web
    bind :80
    balance roundrobin
    option redispatch
    default-server check init-addr libc,none
$servers
END

# The file reload-pending makes the next run repeat a reload that has failed.
if [ ! -e reload-pending ] && cmp -s haproxy.new haproxy.cfg; then
    rm haproxy.new
    exit 0
fi
haproxy -c -f haproxy.new
touch reload-pending
mv haproxy.new haproxy.cfg
systemctl reload haproxy
rm reload-pending
# Let HAProxy finish the reload. Changes during this pause arrive together in the next run.
sleep 2
