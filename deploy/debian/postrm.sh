#!/bin/sh
# Even a purge keeps the data, and the user that owns it.
set -e
drop_ins=/etc/systemd/system/holdfastd.service.d
if [ "$1" = purge ]; then rm -f "$drop_ins/00-data-dir.conf" "$drop_ins/00-private-mount.conf"; fi
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
