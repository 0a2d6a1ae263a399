#!/usr/bin/env bash
# SQLite 3.53.4, as conda-forge builds it: the shell offers `.recover` in its help, but the command
# fails even on a sound database, because the library lacks the virtual table that it needs. It has
# printed some SQL by then, so the usual `sqlite3 old.db .recover | sqlite3 new.db` exits with 0 and
# leaves you with no tables. Debian 12's 3.40.1 fails too, and only says "SQL logic error".
#
# Try `.recover` before you put it into a runbook. Seen:
#
#   sql error: no such table: sqlite_dbpage (1)
#   the pipeline exits with 0, and the new database has 0 tables
#
# Needs micromamba. It exits with 1 if SQLite behaves differently.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --quiet --yes --root-prefix "$dir/cache" --prefix "$dir/sqlite" --channel conda-forge sqlite=3.53.4 > /dev/null
PATH=$dir/sqlite/bin:$PATH

sqlite3 old.db 'CREATE TABLE notes (text); INSERT INTO notes VALUES (1)'
sqlite3 old.db '.help recover' | grep --quiet '^\.recover'
sqlite3 old.db .recover 2> error | sqlite3 new.db > /dev/null
grep 'no such table: sqlite_dbpage' error
tables=$(sqlite3 new.db 'SELECT count(*) FROM sqlite_schema')
echo "the pipeline exits with 0, and the new database has $tables tables"
[ "$tables" = 0 ]
