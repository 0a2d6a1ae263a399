//! The fuzzer's bytes as a series of choices. Once they are used up, each choice is 0.

use std::cell::Cell;
use std::env;
use std::sync::LazyLock;

pub(crate) static IS_TRACED: LazyLock<bool> = LazyLock::new(|| env::var_os("TRACE").is_some());

const MAX: u64 = u64::MAX;
const EXTREMES: [u64; 12] = [
    0,
    1,
    255,
    1 << 16,
    1 << 32,
    MAX / 4,
    MAX / 2 - 2,
    MAX / 2 - 1,
    MAX / 2,
    MAX / 2 + 1,
    MAX - 1,
    MAX,
];

pub(crate) struct Input {
    bytes: Vec<u8>,
    position: Cell<usize>,
}

impl Input {
    pub(crate) fn new(bytes: &[u8]) -> Input {
        Input { bytes: bytes.into(), position: Cell::new(0) }
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.position.get() >= self.bytes.len()
    }

    pub(crate) fn byte(&self) -> u8 {
        self.bytes.get(self.position.replace(self.position.get() + 1)).copied().unwrap_or(0)
    }

    pub(crate) fn flag(&self) -> bool {
        self.byte() % 2 == 1
    }

    pub(crate) fn below(&self, end: usize) -> usize {
        let high = if end > 256 { usize::from(self.byte()) << 8 } else { 0 };
        (high | usize::from(self.byte())) % end.max(1)
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    pub(crate) fn bytes(&self, max: usize) -> Vec<u8> {
        (0..self.below(max + 1)).map(|_| self.byte()).collect()
    }

    pub(crate) fn rest(&self) -> &[u8] {
        self.bytes.get(self.position.replace(self.bytes.len())..).unwrap_or_default()
    }

    /// Mostly the first of `likely`, sometimes another, and rarely an extreme or any number.
    pub(crate) fn number(&self, likely: &[u64]) -> u64 {
        match usize::from(self.byte()) {
            0..160 => likely[0],
            choice @ 160..228 => likely[choice % likely.len()],
            choice @ 228..252 => EXTREMES[choice % EXTREMES.len()],
            252 | 253 => likely[0].wrapping_add_signed((self.byte() as i8).into()),
            _ => u64::from_le_bytes([(); 8].map(|()| self.byte())),
        }
    }

    /// Changes one of the first `used` bytes, or the varint that begins there.
    pub(crate) fn edit(&self, bytes: &mut Vec<u8>, used: usize) {
        let at = self.below(used);
        let Some(&byte) = bytes.get(at) else { return };
        match postcard::take_from_bytes::<u64>(&bytes[at..]) {
            Ok((old, rest)) if self.flag() => {
                let new = self.other_number(old);
                trace!("the number {old} at byte {at} becomes {new}");
                bytes.splice(at..bytes.len() - rest.len(), encoded(&new));
            }
            _ => {
                bytes[at] ^= self.byte().max(1);
                trace!("the byte {byte} at {at} becomes {}", bytes[at]);
            }
        }
    }

    pub(crate) fn other_number(&self, old: u64) -> u64 {
        self.number(&[old.wrapping_add(1), old.wrapping_sub(1), 0, 1, MAX])
    }
}

pub(crate) fn encoded(value: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("it is one of our own types")
}
