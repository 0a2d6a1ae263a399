//! Damaged files.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    bad_input::try_files(bytes);
});
