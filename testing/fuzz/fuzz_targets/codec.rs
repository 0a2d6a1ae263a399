//! Any bytes and any values for the codec.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    bad_input::try_codec(bytes);
});
