#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| little_raft_fuzz::files(input));
