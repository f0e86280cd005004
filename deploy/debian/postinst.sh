#!/bin/sh
# Creates the user, and takes over an installation of an earlier release.
# The service is neither enabled nor restarted: a cluster is configured first, and upgraded node by node.
set -e

# While release 0.1.0 runs, its dynamic user would pass for the static one.
export SYSTEMD_NSS_DYNAMIC_BYPASS=1

# Keeps the ID of a dynamic user, which may also own a data directory or a key elsewhere.
create_user() {
    id=$(stat -c %u /var/lib/private/holdfast 2>/dev/null) || id=0
    if [ "$id" -ge 61184 ] && [ "$id" -le 65519 ] && ! getent passwd "$id" >/dev/null; then
        set -- --uid "$id" --key SYS_UID_MAX=65519
        getent group holdfast >/dev/null || getent group "$id" >/dev/null || groupadd --system --gid "$id" holdfast
    fi
    getent group holdfast >/dev/null || groupadd --system holdfast
    useradd --system --gid holdfast --home-dir /var/lib/holdfast --shell /usr/sbin/nologin "$@" holdfast
}

# write_drop_in FILE: writes standard input to FILE.
write_drop_in() {
    install -d -m 755 "${1%/*}"
    cat >"$1"
    chmod 644 "$1"
}

# The unit of 0.1.0 overrode node.data_dir. The drop-in's name sorts first, so that it has the same precedence.
keep_data_directory() {
    harmless="data_dir: *[\"']?(\./holdfast-data|/var/lib/holdfast/?)[\"']? *([,}]|\$)"
    grep -sv '^ *#' /etc/holdfast/holdfastd.yaml | sed 's/ #.*//' | grep data_dir | grep -Eqv "$harmless" || return 0
    drop_in=/etc/systemd/system/holdfastd.service.d/00-data-dir.conf
    write_drop_in "$drop_in" <<UNIT
# Release 0.1.0 ignored node.data_dir in /etc/holdfast/holdfastd.yaml. Correct that setting, then delete this file.
[Service]
Environment=HOLDFAST__NODE__DATA_DIR=/var/lib/holdfast
UNIT
    echo "holdfast: node.data_dir in /etc/holdfast/holdfastd.yaml was never in effect, and stays overridden; see $drop_in"
}

# systemd cannot move the data from another file system. With DynamicUser, it uses the static user and the old place.
keep_mounted_data_in_place() {
    [ -L /var/lib/holdfast ] && mount=$(findmnt -no TARGET --target /var/lib/private/holdfast) || return 0
    [ "$mount" != "$(findmnt -no TARGET --target /var/lib)" ] || return 0
    drop_in=/etc/systemd/system/holdfastd.service.d/00-private-mount.conf
    write_drop_in "$drop_in" <<UNIT
# Keeps the data in /var/lib/private/holdfast. Delete this file if you mount its disk at /var/lib/holdfast instead.
[Service]
DynamicUser=yes
UNIT
    echo "holdfast: the data stays in /var/lib/private/holdfast, which is on another file system; see $drop_in"
}

[ "$1" = configure ] || exit 0
getent passwd holdfast >/dev/null || create_user
if dpkg --compare-versions "$2" lt-nl 0.1.1; then keep_data_directory; fi
keep_mounted_data_in_place
if [ ! -e /var/lib/holdfast ] && [ ! -L /var/lib/holdfast ] && [ ! -e /var/lib/private/holdfast ]; then
    install -d -m 700 -o holdfast -g holdfast /var/lib/holdfast
fi
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
