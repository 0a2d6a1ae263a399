#!/usr/bin/env bash
# SQLite 3.53.4 in WAL mode, with `synchronous = FULL`: if the fsync of the database file fails during
# an automatic checkpoint, no statement reports it. Only an explicit checkpoint returns the error.
# Linux reports a failed write-back just once, so a program that must stop at the first disk error has
# to set `wal_autocheckpoint = 0` and run the checkpoints itself. Seen:
#
#   automatic: the fsync failed, and sqlite3 exits with 0
#   explicit: the fsync failed, and sqlite3 exits with 1
#
# Needs Linux, a C compiler and micromamba. It exits with 1 if SQLite behaves differently.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --quiet --yes --root-prefix "$dir/cache" --prefix "$dir/sqlite" --channel conda-forge sqlite=3.53.4 > /dev/null
PATH=$dir/sqlite/bin:$PATH

# Makes the first fsync of the database file fail.
cc -shared -fPIC -o disk.so -x c - <<'C'
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int file) {
    struct stat synced, database;
    fstat(file, &synced);
    stat("notes.db", &database);
    if (synced.st_ino == database.st_ino && mkdir("failed", 0700) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fsync, file);
}
int fdatasync(int file) { return fsync(file); }
C

sqlite3 notes.db 'PRAGMA journal_mode = WAL; CREATE TABLE notes (text)' > /dev/null
try() {
    status=0
    LD_PRELOAD=$dir/disk.so sqlite3 notes.db '.dbconfig no_ckpt_on_close on' \
        "PRAGMA synchronous = FULL; $2" > output 2>&1 || status=$?
    rmdir failed
    echo "$1: the fsync failed, and sqlite3 exits with $status"
}
try automatic 'INSERT INTO notes VALUES (zeroblob(5000000)); INSERT INTO notes VALUES (1)'
[ $status = 0 ]
try explicit 'PRAGMA wal_autocheckpoint = 0; INSERT INTO notes VALUES (2); PRAGMA wal_checkpoint'
[ $status = 1 ]
grep --quiet 'disk I/O error' output
