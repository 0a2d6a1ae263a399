//! The functions that the page calls. A request and its answer are JSON in the memory of the
//! module.
//!
//! This needs no generated code, so the module can be built with nothing but the Rust toolchain.

#![allow(unsafe_code)] // Only for `no_mangle`. Nothing else here is unsafe.
#![allow(unreachable_pub)] // The page calls these functions.

use crate::lab::Lab;
use std::cell::RefCell;

thread_local! {
    static LAB: RefCell<Lab> = RefCell::new(Lab::new());
    /// The request, and then the answer.
    static TEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Allocates memory for a request. Returns the address at which the page writes it.
#[unsafe(no_mangle)]
pub extern "C" fn prepare(length: usize) -> usize {
    TEXT.with_borrow_mut(|text| {
        *text = vec![0; length];
        text.as_ptr().addr()
    })
}

/// Does what the request says. Returns the length of the answer.
#[unsafe(no_mangle)]
pub extern "C" fn call() -> usize {
    TEXT.with_borrow_mut(|text| {
        let request = String::from_utf8_lossy(text);
        let answer = LAB.with_borrow_mut(|lab| lab.call(&request));
        *text = answer.into_bytes();
        text.len()
    })
}

/// The address of the answer.
#[unsafe(no_mangle)]
pub extern "C" fn answer() -> usize {
    TEXT.with_borrow(|text| text.as_ptr().addr())
}
