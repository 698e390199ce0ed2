#!/bin/sh
# Installs quorate from this directory, with its manual, completions and a service for systemd,
# OpenRC or launchd. Run it again with a newer version to upgrade.
#
#   sudo ./install.sh             into /usr/local
#   sudo ./install.sh --remove    removes it. Your settings in /etc/quorate.d and the data stay.
set -e
umask 022
cd "$(dirname "$0")"

to=/usr/local
units=/etc/systemd/system
has_systemd() { [ -d /run/systemd/system ]; }
has_openrc() { ! has_systemd && [ -x /sbin/openrc-run ]; }
is_macos() { [ "$(uname)" = Darwin ]; }
plist=/Library/LaunchDaemons/quorate.plist
is_loaded() { launchctl print system/quorate >/dev/null 2>&1; }

add_macos_user() {
    taken=$(dscl . -list /Users UniqueID && dscl . -list /Groups PrimaryGroupID)
    # People have numbers above 500, and the system takes its own from below.
    number=499
    while echo "$taken" | grep -q " $number\$"; do number=$((number - 1)); done
    dscl . -create /Groups/quorate PrimaryGroupID "$number"
    dscl . -create /Users/quorate PrimaryGroupID "$number"
    dscl . -create /Users/quorate UserShell /usr/bin/false
    dscl . -create /Users/quorate NFSHomeDirectory /var/lib/quorate
    dscl . -create /Users/quorate Password '*'
    dscl . -create /Users/quorate UniqueID "$number"
}

add_user() {
    if is_macos; then
        add_macos_user
    elif command -v useradd >/dev/null; then
        useradd --system --user-group --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate
    else
        grep -q ^quorate: /etc/group || addgroup -S quorate
        adduser -S -D -H -G quorate -h /var/lib/quorate -s /sbin/nologin quorate
    fi
}

need_root() { [ "$(id -u)" = 0 ] || { echo "This needs root: sudo $0" >&2; exit 1; }; }

case $1 in
--remove)
    need_root
    # The installed binary may be too old for this command. Only the exit code 1 is a refusal.
    ./quorate migrate may-remove || [ $? != 1 ]
    for unit in quorate-proxy quorate; do
        if has_systemd && [ -e "$units/$unit.service" ]; then systemctl disable --now "$unit"; fi
    done
    if has_openrc && [ -e /etc/init.d/quorate ]; then
        rc-service --ifstarted quorate stop
        rm -f /etc/runlevels/*/quorate /etc/init.d/quorate
    elif is_macos; then
        if is_loaded; then launchctl bootout system/quorate; fi
        launchctl disable system/quorate
        rm -f "$plist"
    fi
    # The route and the kernel program for virtual addresses outlive the proxy.
    if [ -e /run/quorate-proxy ]; then "$to/bin/quorate" connect prepare -remove || true; fi
    if [ -x "$to/lib/quorate/names" ]; then "$to/lib/quorate/names" remove; fi
    rm -f "$units/quorate.service" "$units/quorate-proxy.service" "$units/quorate-rules.service" \
        "$units/quorate-wait.service" "$units"/quorate-names.*
    if has_systemd; then systemctl daemon-reload; fi
    rm -rf "$to/bin/quorate" "$to/lib/quorate" "$to/share/quorate" "$to/share/man/man1/quorate.1" \
        "$to/share/bash-completion/completions/quorate" \
        "$to/share/zsh/site-functions/_quorate" \
        "$to/share/fish/vendor_completions.d/quorate.fish"
    echo "quorate is removed. Its settings and data are in /etc/quorate.d and /var/lib/quorate."
    exit
    ;;
"") ;;
*)
    sed -n '2,/^set/s/^# \{0,1\}//p' "$0"
    exit 1
    ;;
esac
need_root

put() { mkdir -p "${3%/*}" && install -m "$1" "$2" "$3"; }
put 755 quorate "$to/bin/quorate.new"
if ! "$to/bin/quorate.new" version; then
    rm "$to/bin/quorate.new"
    echo "This program does not run here. Use the archive for $(uname -sm)." >&2
    exit 1
fi
mv -f "$to/bin/quorate.new" "$to/bin/quorate"
put 755 names "$to/lib/quorate/names"
put 644 alerts.yml "$to/share/quorate/alerts.yml"
put 644 dashboard.json "$to/share/quorate/dashboard.json"
put 644 quorate.1 "$to/share/man/man1/quorate.1"
put 644 quorate.bash "$to/share/bash-completion/completions/quorate"
put 644 quorate.zsh "$to/share/zsh/site-functions/_quorate"
put 644 quorate.fish "$to/share/fish/vendor_completions.d/quorate.fish"
id quorate >/dev/null 2>&1 || add_user
if [ ! -e /etc/quorate.d/quorate.hcl ]; then
    put 644 quorate.hcl /etc/quorate.d/quorate.hcl
    # The files can contain the encryption key.
    chown root:quorate /etc/quorate.d
    chmod 750 /etc/quorate.d
fi
# Version 0.5.0 has enrolled hosts without this copy of the CA certificate for everybody.
if [ -f /etc/quorate.d/cluster/ca.pem ] && [ ! -s /etc/quorate-ca.pem ]; then
    sed -n '/^-----BEGIN CERTIFICATE-----/,/^-----END CERTIFICATE-----/p' \
        /etc/quorate.d/cluster/ca.pem >/etc/quorate-ca.pem
    chmod 644 /etc/quorate-ca.pem
fi
"$to/lib/quorate/names" upgrade
if has_systemd; then
    for unit in quorate.service quorate-proxy.service quorate-rules.service \
        quorate-wait.service quorate-names.service quorate-names.path; do
        sed "s|/usr/bin/quorate|$to/bin/quorate|; s|/usr/lib/quorate|$to/lib/quorate|" "$unit" >"$units/$unit"
    done
    systemctl daemon-reload
    systemctl try-restart quorate
    # A restart would end its connections.
    if systemctl --quiet is-active quorate-proxy; then
        systemctl reload quorate-proxy || echo "The old proxy goes on: see 'journalctl -u quorate-proxy'"
    fi
    echo "Run 'sudo quorate init' on the first host, and 'sudo quorate join' on the others. Or:"
    echo "Edit /etc/quorate.d/quorate.hcl, and run: systemctl enable --now quorate"
elif has_openrc; then
    put 755 supervised "$to/lib/quorate/supervised"
    put 755 quorate.openrc /etc/init.d/quorate
    rc-service --ifstarted quorate restart
    echo "Edit /etc/quorate.d/quorate.hcl, and run:" \
        "rc-update add quorate && rc-service quorate start"
elif is_macos; then
    install -d -o quorate -g quorate -m 700 /var/lib/quorate
    install -d -o quorate -g quorate -m 755 /var/log/quorate
    put 644 quorate.plist "$plist"
    if launchctl print system/quorate 2>/dev/null | grep -q 'state = running'; then
        launchctl kickstart -k system/quorate
    fi
    echo "Edit /etc/quorate.d/quorate.hcl, and run:" \
        "launchctl enable system/quorate && launchctl bootstrap system $plist"
else
    [ -e /var/lib/quorate ] || install -d -o quorate -g quorate -m 700 /var/lib/quorate
    echo "Edit /etc/quorate.d/quorate.hcl, and run: quorate agent -config-dir=/etc/quorate.d"
fi
echo "To let all programs find names such as web.service.consul, run: $to/lib/quorate/names add"
