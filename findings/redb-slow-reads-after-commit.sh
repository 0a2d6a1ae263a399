#!/usr/bin/env bash
# redb 5.0.1: a single small commit with `Durability::None` makes every later read that misses the
# cache more expensive, however long ago it was, until the next durable commit. Each miss then tries
# to evict from the write buffer, and locks all of its stripes to find that they are empty.
#
# A store that only makes its checkpoints durable is in that state nearly all the time. We count
# instructions, so that the result does not depend on the machine. Output seen:
#
#   OUTPUT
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
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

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
    let last = if arguments[1] == "none" { Durability::None } else { Durability::Immediate };
    let database = Database::builder().set_cache_size(4 << 20).create(&arguments[2])?;
    for (rows, durability) in [(0..COUNT, Durability::Immediate), (0..1, last)] {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(durability)?;
        for row in rows {
            transaction.open_table(ROWS)?.insert(row, &[7; 3000][..])?;
        }
        transaction.commit()?;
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
durable=$(per_read immediate)
not_durable=$(per_read none)
echo "instructions per read after a durable commit: $durable"
echo "after a commit that is not durable: $not_durable"
[ "$not_durable" -gt $((durable * 3 / 2)) ]
