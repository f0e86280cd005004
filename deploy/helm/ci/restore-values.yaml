# A new release from a backup.
restore: {snapshot: latest.snap, existingClaim: cache-backups}
