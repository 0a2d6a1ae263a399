//! Counts the elements of a request before we decode it.
//!
//! An empty compare takes two or three bytes on the wire, and over a hundred in memory. So a request
//! that is well within the limit on its size could take hundreds of megabytes, only to be refused
//! for having too many steps.

use crate::budget::SMALL;
use crate::config::Limits;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use tonic::Status;

/// How many elements a request may have for each step that `transaction_steps` allows. Nesting
/// permits ten times as many steps, and a step has fewer than 25 fields, so a valid request stays
/// below 250.
const ELEMENTS_PER_STEP: usize = 256;
/// The number of the field `request_txn` in a `RequestOp`.
const NESTED_TXN: u32 = 4;
/// The number of the field `compare` in a `TxnRequest`. The request's other two fields are its
/// branches.
const COMPARE: u32 = 1;

fn max_elements(limits: &Limits) -> usize {
    let steps = limits.transaction_steps.max(Limits::default().transaction_steps);
    steps.saturating_mul(ELEMENTS_PER_STEP)
}

/// Fails if `json` has too many elements in its arrays and objects. The JSON need not be well
/// formed.
pub(super) fn check_json(json: &[u8], limits: &Limits) -> Result<(), Status> {
    let mut elements = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' | b',' if !is_in_string => elements += 1,
            _ => {}
        }
    }
    let most = max_elements(limits);
    if elements > most {
        return Err(Status::invalid_argument(format!("the JSON has more than {most} elements")));
    }
    Ok(())
}

/// Fails if an encoded `TxnRequest` has far too many steps. The exact limit is checked later.
pub(super) fn check_transaction(txn: &[u8], limits: &Limits) -> Result<(), Status> {
    if txn.len() <= SMALL {
        return Ok(());
    }
    let most = max_elements(limits);
    let mut steps = 0;
    let mut unread = vec![txn];
    while let Some(mut txn) = unread.pop() {
        while let Some((number, mut step)) = take_message(&mut txn) {
            steps += 1;
            if steps > most {
                let message = "etcdserver: too many operations in txn request";
                return Err(Status::invalid_argument(message));
            }
            while number != COMPARE
                && let Some((kind, operation)) = take_message(&mut step)
            {
                if kind == NESTED_TXN && !operation.is_empty() {
                    unread.push(operation);
                }
            }
        }
    }
    Ok(())
}

/// Takes the next field that may hold a message, and returns its number and its bytes. Returns `None`
/// at the end, and at anything malformed, where the decoder will stop too.
fn take_message<'a>(input: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    while !input.is_empty() {
        let (number, wire_type) = decode_key(input).ok()?;
        if wire_type == WireType::LengthDelimited {
            let length = prost::decode_length_delimiter(&mut *input).ok()?;
            return Some((number, input.split_off(..length)?));
        }
        skip_field(wire_type, number, input, DecodeContext::default()).ok()?;
    }
    None
}
