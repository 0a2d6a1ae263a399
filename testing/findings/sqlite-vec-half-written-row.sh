#!/usr/bin/env bash
# sqlite-vec 0.1.9 on SQLite 3.55.0: inside a transaction, an INSERT that fails because of the type of
# a metadata column still leaves its row behind. Searches find it, and it is committed with the rest.
#
# The same statement leaves nothing outside of a transaction. Output seen:
#
#   by itself: failed, and a search finds []
#   in a transaction: failed, and a search finds [(1, 0)]
#
# Needs Python with pip. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 sqlite-vec==0.1.9 >&2
PYTHONPATH=$dir python3 - <<'END'
import apsw, sqlite_vec

found = []
for name, begin, commit in ("by itself", "", ""), ("in a transaction", "BEGIN", "COMMIT"):
    db = apsw.Connection(":memory:")
    db.enable_load_extension(True)
    db.load_extension(sqlite_vec.loadable_path())
    db.execute(f"CREATE VIRTUAL TABLE films USING vec0 (plot float[2], year integer); {begin}")
    try:
        db.execute("INSERT INTO films (rowid, plot, year) VALUES (1, '[1, 1]', NULL)")
    except apsw.SQLError:
        db.execute(commit)
        found.append(list(db.execute("SELECT rowid, year FROM films WHERE plot MATCH '[0, 0]' AND k = 9")))
        print(f"{name}: failed, and a search finds {found[-1]}")
raise SystemExit(found != [[], [(1, 0)]])
END
