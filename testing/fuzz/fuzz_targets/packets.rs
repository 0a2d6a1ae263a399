//! Faulty peers of a `Host` or, for one input in eight, of an `Endpoint`.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    match bytes {
        [224..=255, ..] => bad_input::try_endpoint(bytes),
        _ => bad_input::try_packets(bytes),
    };
});
