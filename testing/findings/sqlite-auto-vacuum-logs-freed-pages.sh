#!/usr/bin/env bash
# SQLite 3.55.0: with `auto_vacuum = FULL`, dropping a table writes nearly all of its pages to the WAL if
# a single newer row has to move. So freeing space needs as much space again, and fails on a full disk.
# `auto_vacuum = INCREMENTAL` in small steps does not. Output seen, for a table of 40 MB:
#
#   FULL, no newer row: 0 MB in the WAL
#   FULL, one newer row: 38 MB in the WAL
#   INCREMENTAL, one newer row: 2 MB in the WAL
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
cd "$dir"
PYTHONPATH=$dir python3 - <<'END'
import apsw, os

def largest_wal(mode, has_newer_row):
    path = f"{mode}-{has_newer_row}.sqlite"
    db = apsw.Connection(path)
    run = lambda sql: db.execute(sql).fetchall()
    run(f"PRAGMA auto_vacuum = {mode}; PRAGMA journal_mode = WAL; PRAGMA secure_delete = OFF")
    run("CREATE TABLE kept (a); CREATE TABLE junk (a)")
    for _ in range(40):
        run("INSERT INTO junk VALUES (zeroblob(1000000))")
    if has_newer_row:
        run("INSERT INTO kept VALUES (zeroblob(20000))")
    run("PRAGMA wal_checkpoint(TRUNCATE); DROP TABLE junk")
    while db.pragma("freelist_count"):
        run("PRAGMA wal_checkpoint(RESTART); PRAGMA incremental_vacuum(1000)")
    megabytes = os.path.getsize(f"{path}-wal") // 1_000_000
    print(f"{mode}, {'one' if has_newer_row else 'no'} newer row: {megabytes} MB in the WAL")
    return megabytes

alone, moved, in_steps = largest_wal("FULL", False), largest_wal("FULL", True), largest_wal("INCREMENTAL", True)
raise SystemExit(not (alone < 5 and moved > 30 and in_steps < 10))
END
