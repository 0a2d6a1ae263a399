#!/usr/bin/env bash
# redb 5.0.1: after a commit, even a small and durable one, each read that misses the cache takes
# three and a half times as many instructions as it does once the same file has been reopened. A
# profile shows the miss trying to evict from the write buffer, and locking each of its stripes.
#
# A read benchmark that opens an existing file therefore says little about a store that is in use.
# We count instructions, so that the result does not depend on the machine's load. Output seen:
#
#   instructions per read after a commit: 25239
#   after reopening the same file: 7036
#
# Needs Rust and valgrind. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/Cargo.toml" <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
redb = "=5.0.1"
END
cat > "$dir/src/main.rs" <<'END'
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

const ROWS: TableDefinition<u64, &[u8]> = TableDefinition::new("rows");
const COUNT: u64 = 10_000;

#[inline(never)]
fn read_all(table: &impl ReadableTable<u64, &'static [u8]>) {
    for number in 0..COUNT {
        assert!(table.get(number * 7919 % COUNT).unwrap().is_some());
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let open = || Database::builder().set_cache_size(4 << 20).create(&arguments[2]);
    let mut database = open()?;
    for rows in [0..COUNT, 0..1] {
        let transaction = database.begin_write()?;
        for row in rows {
            transaction.open_table(ROWS)?.insert(row, &[7; 3000][..])?;
        }
        transaction.commit()?;
    }
    if arguments[1] == "reopened" {
        database.close()?;
        database = open()?;
    }
    read_all(&database.begin_read()?.open_table(ROWS)?);
    Ok(())
}
END
cargo build --quiet --release --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target"
per_read() {
    valgrind --tool=callgrind --callgrind-out-file=/dev/null --toggle-collect='*read_all*' \
        "$dir/target/release/finding" "$1" "$dir/$1.redb" 2>&1 | awk '/Collected/ { print int($NF / 10000) }'
}
reopened=$(per_read reopened)
committed=$(per_read committed)
echo "instructions per read after a commit: $committed"
echo "after reopening the same file: $reopened"
[ "$committed" -gt $((reopened * 3 / 2)) ]
