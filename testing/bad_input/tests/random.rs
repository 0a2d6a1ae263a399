//! Random inputs, and those with which the fuzzer has found something.

use bad_input::{Reach, try_codec, try_endpoint, try_files, try_host_or_endpoint, try_packets};
use std::fs;
use std::iter::repeat_with;
use std::panic::catch_unwind;
use std::path::Path;

fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    // Low bytes stand for the usual values, without which few messages would get anywhere.
    repeat_with(|| if random.bool() { random.u8(..32) } else { random.u8(..) })
        .take(length)
        .collect()
}

/// Adds up how far these many inputs get.
fn total(inputs: u64, length: usize, try_one: fn(&[u8]) -> Reach) -> Reach {
    let mut total = Reach::new();
    for seed in 0..inputs {
        let reach = catch_unwind(|| try_one(&random_bytes(seed, length)));
        for (event, count) in reach.unwrap_or_else(|_| panic!("seed {seed} fails")) {
            *total.entry(event).or_default() += count;
        }
    }
    println!("{total:#?}");
    total
}

fn handled(reach: &Reach) -> impl Iterator<Item = usize> {
    reach.iter().filter(|(event, _)| event.starts_with("handled")).map(|(_, count)| *count)
}

#[test]
fn no_packet_breaks_a_host_or_keeps_it_from_starting_again() {
    let reach = total(300, 200, try_packets);
    assert!(handled(&reach).count() >= 15, "too few kinds of messages reach their handlers");
    assert!(3 * handled(&reach).sum::<usize>() > reach["sent"], "too few packets get that far");
}

#[test]
fn no_packet_breaks_a_replica_on_an_endpoint() {
    let reach = total(300, 400, try_endpoint);
    assert!(5 * handled(&reach).sum::<usize>() > reach["sent"], "too few packets reach the core");
}

#[test]
fn no_file_causes_a_panic_and_no_damage_gives_a_wrong_state() {
    let reach = total(300, 48, try_files);
    for event in ["read", "refused", "repaired checksums"] {
        assert!(reach[event] >= 30, "too few inputs are {event}");
    }
}

#[test]
fn no_bytes_break_the_codec() {
    let values = (0..3000).filter(|seed| try_codec(&random_bytes(*seed, 100))).count();
    assert!((300..2700).contains(&values), "{values} inputs give a value");
}

#[test]
fn the_fuzzers_finds_stay_repaired() {
    for file in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("finds")).unwrap() {
        let path = file.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        println!("{}", path.display());
        match path.extension().unwrap().to_str().unwrap() {
            "packets" => drop(try_host_or_endpoint(&bytes)),
            "files" => drop(try_files(&bytes)),
            "codec" => drop(try_codec(&bytes)),
            other => panic!("there is no target {other}"),
        }
    }
}
