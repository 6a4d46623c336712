//! The HyperLogLog of Redis as a string: its hash, both encodings, and the estimate.
//!
//! A value begins with `HYLL`, an encoding byte, three unused bytes and a cached count. 16,384
//! registers follow, either with six bits each (dense) or as runs of equal values (sparse).

use std::collections::BTreeMap;

const MAGIC: &[u8] = b"HYLL";
const HEADER_BYTES: usize = 16;
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash that remain after the index.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// The default of `hll-sparse-max-bytes` in Redis.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_RANK_MAX: u8 = 32;
/// Marks the cached count as outdated.
const STALE: u64 = 1 << 63;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Invalid {
    /// The string is something else.
    Header,
    /// The runs do not add up to all registers.
    Runs,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sketch {
    /// The registers that are not zero.
    Sparse(BTreeMap<usize, u8>),
    Dense(Vec<u8>),
}

impl Sketch {
    pub(super) fn new() -> Sketch {
        Sketch::Sparse(BTreeMap::new())
    }

    fn dense() -> Sketch {
        Sketch::Dense(vec![0; DENSE_BYTES])
    }

    pub(super) fn decode(value: &[u8]) -> Result<Sketch, Invalid> {
        if value.len() < HEADER_BYTES || !value.starts_with(MAGIC) {
            return Err(Invalid::Header);
        }
        let body = &value[HEADER_BYTES..];
        match value[MAGIC.len()] {
            0 if body.len() == DENSE_BYTES => Ok(Sketch::Dense(body.to_vec())),
            1 => decode_runs(body).map(Sketch::Sparse).ok_or(Invalid::Runs),
            _ => Err(Invalid::Header),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let with_header = |encoding: u8, body: &[u8]| {
            [MAGIC, &[encoding, 0, 0, 0], &STALE.to_le_bytes(), body].concat()
        };
        match self {
            Sketch::Dense(packed) => with_header(0, packed),
            Sketch::Sparse(ranks) => match encode_runs(ranks) {
                Some(runs) => with_header(1, &runs),
                None => self.to_dense().encode(),
            },
        }
    }

    /// Returns whether a register has changed.
    pub(super) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_64a(element);
        let zeros = (hash >> INDEX_BITS).trailing_zeros().min(RANK_BITS as u32);
        self.raise(hash as usize % REGISTERS, zeros as u8 + 1)
    }

    pub(super) fn merge(&mut self, other: &Sketch) {
        if let (Sketch::Sparse(_), Sketch::Dense(_)) = (&*self, other) {
            *self = self.to_dense();
        }
        if let (Sketch::Dense(own), Sketch::Dense(other)) = (&mut *self, other) {
            for (own, other) in own.as_chunks_mut().0.iter_mut().zip(other.as_chunks().0) {
                *own = highest_of(*own, *other);
            }
            return;
        }
        other.visit(|index, rank| {
            self.raise(index, rank);
        });
    }

    /// Otmar Ertl's improved estimator, which needs no table of corrections.
    pub(super) fn count(&self) -> i64 {
        let total = REGISTERS as f64;
        // Most ranks are equal. With one counter for them, each sum would wait for the last one.
        let mut counts = [[0_u32; 4]; 64];
        self.visit(|index, rank| counts[usize::from(rank % 64)][index % 4] += 1);
        let histogram = counts.map(|counts| f64::from(counts.iter().sum::<u32>()));
        let empty = total - histogram[1..].iter().sum::<f64>();
        let saturated = total * tau(1.0 - histogram[RANK_BITS + 1] / total);
        let ranks = histogram[1..=RANK_BITS].iter();
        let sum = ranks.rfold(saturated, |sum, count| (sum + count) / 2.0);
        let alpha = 0.5 / std::f64::consts::LN_2;
        (alpha * total * total / (sum + total * sigma(empty / total))).round() as i64
    }

    fn to_dense(&self) -> Sketch {
        let mut dense = Sketch::dense();
        dense.merge(self);
        dense
    }

    /// It may skip empty registers.
    fn visit(&self, mut visit: impl FnMut(usize, u8)) {
        match self {
            Sketch::Sparse(ranks) => ranks.iter().for_each(|(index, rank)| visit(*index, *rank)),
            Sketch::Dense(packed) => {
                for (four, first) in packed.as_chunks::<3>().0.iter().zip((0..).step_by(4)) {
                    (0..4).for_each(|at| visit(first + at, unpack(four, at)));
                }
            }
        }
    }

    fn raise(&mut self, index: usize, rank: u8) -> bool {
        let old = match self {
            Sketch::Sparse(ranks) => ranks.get(&index).copied().unwrap_or(0),
            Sketch::Dense(packed) => unpack(packed, index),
        };
        if rank <= old {
            return false;
        }
        match self {
            Sketch::Sparse(ranks) => {
                ranks.insert(index, rank);
            }
            Sketch::Dense(packed) => {
                let flips = u32::from(old ^ rank) << (index % 4 * 6);
                for (byte, flip) in packed[index / 4 * 3..].iter_mut().zip(flips.to_le_bytes()) {
                    *byte ^= flip;
                }
            }
        }
        true
    }
}

/// Three bytes contain four registers, beginning at the lowest bit.
fn unpack(packed: &[u8], index: usize) -> u8 {
    let at = index / 4 * 3;
    let four = u32::from_le_bytes([packed[at], packed[at + 1], packed[at + 2], 0]);
    (four >> (index % 4 * 6)) as u8 & 0x3f
}

/// Compares eight registers in two steps. With every other one, each has room for a borrow.
fn highest_of(own: [u8; 6], other: [u8; 6]) -> [u8; 6] {
    const ONES: u64 = 1 | 1 << 12 | 1 << 24 | 1 << 36;
    let word = |[a, b, c, d, e, f]: [u8; 6]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
    let half = |shift: u32| {
        let [own, other] = [own, other].map(|six| (word(six) >> shift) & (ONES * 0x3f));
        let own_is_highest = ((((own | ONES << 6) - other) >> 6) & ONES) * 0x3f;
        (own & own_is_highest | other & !own_is_highest) << shift
    };
    let [six @ .., _, _] = (half(0) | half(6)).to_le_bytes();
    six
}

/// A run is `00nnnnnn` or `01nnnnnn nnnnnnnn` for zeros, and `1rrrrrnn` for a rank. Lengths and
/// ranks are stored less one.
fn decode_runs(runs: &[u8]) -> Option<BTreeMap<usize, u8>> {
    let mut ranks = Vec::new();
    let mut next = 0;
    let mut bytes = runs.iter().copied();
    while let Some(byte) = bytes.next() {
        next += match byte {
            0..0x40 => usize::from(byte) + 1,
            0x40..0x80 => usize::from(u16::from_be_bytes([byte & 0x3f, bytes.next()?])) + 1,
            0x80.. => {
                let length = usize::from(byte & 3) + 1;
                ranks.extend((next..next + length).map(|at| (at, ((byte >> 2) & 0x1f) + 1)));
                length
            }
        };
        if next > REGISTERS {
            return None;
        }
    }
    (next == REGISTERS).then(|| ranks.into_iter().collect())
}

/// `None` if the registers need the dense encoding.
fn encode_runs(ranks: &BTreeMap<usize, u8>) -> Option<Vec<u8>> {
    let push_zeros = |runs: &mut Vec<u8>, length: usize| match length {
        0 => {}
        1..=64 => runs.push(length as u8 - 1),
        _ => runs.extend((0x4000 | (length as u16 - 1)).to_be_bytes()),
    };
    let mut runs = Vec::new();
    let mut next = 0;
    for (&index, &rank) in ranks {
        if rank > SPARSE_RANK_MAX {
            return None;
        }
        push_zeros(&mut runs, index - next);
        let single = 0x80 | ((rank - 1) << 2);
        match runs.last_mut() {
            Some(last) if index == next && (single..single + 3).contains(last) => *last += 1,
            _ => runs.push(single),
        }
        next = index + 1;
    }
    push_zeros(&mut runs, REGISTERS - next);
    (HEADER_BYTES + runs.len() <= SPARSE_BYTES_MAX).then_some(runs)
}

/// Corrects for the share of empty registers: x + Σ x^(2^k) 2^(k-1).
fn sigma(share: f64) -> f64 {
    if share == 1.0 {
        return f64::INFINITY;
    }
    let mut power = share;
    (0..64).fold(share, |sum, k| {
        power *= power;
        sum + power * 2f64.powi(k)
    })
}

/// Corrects for saturated registers: (1 - x - Σ (1 - x^(2^-k))² 2^-k) / 3.
fn tau(share: f64) -> f64 {
    let mut root = share;
    let sum = (1..64).fold(1.0 - share, |sum, k| {
        root = root.sqrt();
        sum - (1.0 - root).powi(2) * 0.5f64.powi(k)
    });
    sum / 3.0
}

/// Austin Appleby's MurmurHash64A, with the seed of Redis.
fn murmur_64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    let multiply = |word: u64| word.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |word: u64| word ^ (word >> 47);
    let mut hash = SEED ^ multiply(bytes.len() as u64);
    for chunk in bytes.chunks(8) {
        let word = chunk.iter().rfold(0, |word, byte| (word << 8) | u64::from(*byte));
        let mixed = if chunk.len() == 8 { multiply(fold(multiply(word))) } else { word };
        hash = multiply(hash ^ mixed);
    }
    fold(multiply(fold(hash)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_keep_all_registers_and_estimate_within_three_percent() {
        for size in [0, 1, 100, 1500, 3000, 50_000] {
            let mut sketch = Sketch::new();
            for element in 0..size {
                sketch.add(format!("element {element}").as_bytes());
            }
            let decoded = Sketch::decode(&sketch.encode()).unwrap();
            assert_eq!(matches!(decoded, Sketch::Dense(_)), size >= 3000);
            assert_eq!(decoded.to_dense(), sketch.to_dense());
            assert!((decoded.count() - size).abs() <= size * 3 / 100, "{size}");
        }
    }

    #[test]
    fn high_rank_needs_the_dense_encoding() {
        let mut sketch = Sketch::new();
        sketch.raise(REGISTERS - 1, SPARSE_RANK_MAX + 1);
        assert_eq!(Sketch::decode(&sketch.encode()), Ok(sketch.to_dense()));
    }

    #[test]
    fn runs_must_cover_exactly_all_registers() {
        assert!(decode_runs(b"\x7f\xff").is_some());
        for runs in [&b""[..], b"\x7f", b"\x7f\xfe", b"\x7f\xff\x80"] {
            assert_eq!(decode_runs(runs), None);
        }
    }
}
