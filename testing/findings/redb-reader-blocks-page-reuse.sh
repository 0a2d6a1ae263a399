#!/usr/bin/env bash
# redb 5.0.1: how much a file grows beside an open read transaction depends on how many durable
# commits came just before that transaction began, even if they were empty. After one, later commits
# with `Durability::None` reuse no pages. After two, they do.
#
# Whoever makes the database durable and then takes a view for a backup gets the bad case. Output
# seen, for 1,000 commits that each rewrite one row:
#
#   after one durable commit: 17829 kB
#   after two: 561 kB
#
# Needs Rust. It exits with 1 if the library behaves differently.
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
use redb::{Database, Durability, ReadableDatabase, TableDefinition};

const ROWS: TableDefinition<u32, &[u8]> = TableDefinition::new("rows");

fn write(database: &Database, row: u32) -> Result<(), Box<dyn std::error::Error>> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::None)?;
    transaction.open_table(ROWS)?.insert(row, [7; 2000].as_slice())?;
    Ok(transaction.commit()?)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let database = Database::create(&arguments[1])?;
    for row in 0..200 {
        write(&database, row)?;
    }
    for _ in 0..arguments[0].parse()? {
        database.begin_write()?.commit()?;
    }
    let _reader = database.begin_read()?;
    for number in 0..1000 {
        write(&database, number % 20)?;
    }
    println!("{}", std::fs::metadata(&arguments[1])?.len() / 1000);
    Ok(())
}
END
run() { cargo run --quiet --manifest-path "$dir/Cargo.toml" -- "$1" "$dir/file$1"; }
after_one=$(run 1)
after_two=$(run 2)
echo "after one durable commit: $after_one kB"
echo "after two: $after_two kB"
((after_one > 4 * after_two))
