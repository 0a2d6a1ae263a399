//! The cluster behind the page, without a browser.

mod claims;
mod lessons;
mod requests;
mod runs;
