//! Faulty peers of a `Host` or of an `Endpoint`.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    bad_input::try_host_or_endpoint(bytes);
});
