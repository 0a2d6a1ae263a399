//! The functions that the page calls. Requests and responses are passed as JSON in the module's
//! memory.
//!
//! This needs no generated code, so the module can be built with nothing but the Rust toolchain.

#![allow(unsafe_code)] // Only for `no_mangle`. Nothing else here is unsafe.
#![allow(unreachable_pub)] // The page calls these functions.

use super::lab::Lab;
use std::cell::RefCell;

thread_local! {
    static LAB: RefCell<Lab> = RefCell::new(Lab::new());
    /// Holds the request, and afterwards the response.
    static TEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Allocates memory for a request, and returns the address that the page should write it to.
#[unsafe(no_mangle)]
pub extern "C" fn prepare(length: usize) -> usize {
    TEXT.with_borrow_mut(|text| {
        *text = vec![0; length];
        text.as_ptr().addr()
    })
}

/// Handles the request, and returns the length of the response.
#[unsafe(no_mangle)]
pub extern "C" fn call() -> usize {
    TEXT.with_borrow_mut(|text| {
        let request = String::from_utf8_lossy(text);
        let answer = LAB.with_borrow_mut(|lab| lab.call(&request));
        *text = answer.into_bytes();
        text.len()
    })
}

/// The address of the response.
#[unsafe(no_mangle)]
pub extern "C" fn answer() -> usize {
    TEXT.with_borrow(|text| text.as_ptr().addr())
}
