#!/bin/bash
# A handler for `quorate watch`: writes the keys below config/shop/ to /etc/shop/settings.json, and
# reloads the application. See docs/guides/app-settings.md.
set -euo pipefail
cd /etc/shop

# An empty prefix and an empty value both arrive as null. A key that ends in a slash is a folder.
settings=$(jq --sort-keys '
    def refuse(why): "keeping the old settings: \(why)\n" | halt_error(1);
    (. // [])
    | map(select(.Key | endswith("/") | not)
        | (.Value // "") as $encoded
        | {key: (.Key | ltrimstr("config/shop/")), value: ($encoded | @base64d)}
        | if (.value | @base64) != $encoded then refuse("\(.key) is not UTF-8") else . end)
    | from_entries
    # Replace this check with those that your application needs.
    | if (.page_size // "" | test("\\A[0-9]+\\z")) then . else refuse("page_size must be a number") end')

# The file reload-pending makes the next run repeat a restart that has failed.
if [ ! -e reload-pending ] && cmp -s - settings.json <<<"$settings"; then
    exit 0
fi
# The rename is atomic, so the application never reads half a file.
printf '%s\n' "$settings" >settings.new
touch reload-pending
mv settings.new settings.json
systemctl try-reload-or-restart shop
rm reload-pending
