#!/bin/sh
# Written by 'quorate migrate prepare'. APT runs it before it changes packages, with its settings and
# its plan on standard input. $1 is Consul's package. The exit code 1 stops APT.
plan=$(cat)
has() { printf '%s\n' "$plan" | grep -qiE "$1"; }

has "^$1 .* [*][*]REMOVE[*][*]\$" || exit 0
if [ -e /etc/quorate-consul.d/00-migration.hcl ]; then
    echo "quorate: the migration still needs the package $1; run 'quorate migrate cleanup' after the" \
        "handover, or 'quorate migrate abort'" >&2
    exit 1
elif has '^APT::Get::Purge=(1|true|yes|on)$'; then
    echo "quorate: purging $1 can delete the configuration files and the user that quorate runs with;" \
        "use 'apt remove'. If quorate no longer needs them, delete" \
        "/etc/apt/apt.conf.d/50quorate-keep-consul" >&2
    exit 1
fi
