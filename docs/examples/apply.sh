#!/bin/bash
# Makes the cluster's ACL policies and intentions match this directory. See docs/guides/gitops.md.
set -euo pipefail
shopt -s nullglob
cd "$(dirname "$(realpath "$0")")"
mark="Managed in Git"
mode=${1:-}

fail() { echo "$1" >&2; exit 1; }
# Prints the description $1, and runs quorate with the other arguments.
change() {
    echo "$1"
    if [ "$mode" != -dry-run ]; then quorate "${@:2}" >/dev/null; fi
}
[[ $mode == "" || $mode == -dry-run ]] || fail "usage: apply [-dry-run]"
# In the wrong directory, the script would delete every record that it manages.
[[ -d intentions || -d policies ]] || fail "$PWD has neither intentions/ nor policies/"

# Read the cluster and the intention files before the first change.
policies=$(quorate acl policy list -format=json)
our_policies=$(jq -r --arg mark "$mark" '
    .[] | select(.Description == $mark) | .Name | select(startswith("host-") | not)' <<<"$policies")
destinations=$(quorate config list -kind=service-intentions)
our_destinations=$(quorate config list -kind=service-intentions -filter="Meta.owner == \"$mark\"")
declare -A entries=()
for file in intentions/*; do
    name=$(jq -r 'select(.Kind == "service-intentions") | .Name | ascii_downcase' "$file") || name=
    [ -n "$name" ] || fail "$file: not a service-intentions entry in JSON"
    [ -z "${entries[$name]:-}" ] || fail "$file: another file has the destination $name"
    entries[$name]=$(jq --arg mark "$mark" '.Meta.owner = $mark' "$file")
done

for file in policies/*; do
    name=$(basename "$file" .hcl)
    [[ $file == *.hcl && $name != host-* ]] || fail "$file: must end in .hcl, and not begin with host-"
    if grep -qxF -- "$name" <<<"$our_policies"; then
        rules=$(quorate acl policy read -name="$name" -format=json | jq -r .Rules)
        if [ "$rules" = "$(cat "$file")" ]; then continue; fi
        change "update policy $name" acl policy update -name="$name" -description="$mark" -rules="@$file"
    else
        # This fails if a policy without the mark has the name.
        change "create policy $name" acl policy create -name="$name" -description="$mark" -rules="@$file"
    fi
done

essentials='[.Meta, (.Sources | map({Name, Action, Description}) | sort)]'
for name in "${!entries[@]}"; do
    if grep -qixF -- "$name" <<<"$our_destinations"; then
        stored=$(quorate config read -kind=service-intentions -name="$name" | jq -S "$essentials")
        if [ "$stored" = "$(jq -S "$essentials" <<<"${entries[$name]}")" ]; then continue; fi
    fi
    change "write intentions for $name" config write - <<<"${entries[$name]}"
done

# Deletions come last, so that a run which fails on a file deletes nothing.
while read -r name; do
    if [[ -z $name || -n ${entries[${name,,}]:-} ]]; then continue; fi
    if grep -qxF -- "$name" <<<"$our_destinations"; then
        change "delete intentions for $name" config delete -kind=service-intentions -name="$name"
    else
        echo "not in Git: intentions for $name"
    fi
done <<<"$destinations"
for name in $our_policies; do
    [ -e "policies/$name.hcl" ] || change "delete policy $name" acl policy delete -name="$name"
done
