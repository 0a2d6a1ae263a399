include!(concat!(env!("OUT_DIR"), "/bad.rs"));
