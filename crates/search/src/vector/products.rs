//! Multiplies the bytes of codes with the integers of a query. The sums are integers, so they are
//! the same on all processors.

use super::LANES;
use multiversion::multiversion;
use multiversion::target::match_target;

/// The loop waits for memory, which serves several distant places quicker than one.
const STREAMS: usize = 4;

/// Each code has as many numbers as the query, a multiple of [`LANES`].
#[multiversion(targets("x86_64+avx2"))]
pub(super) fn products(codes: &[&[u8]], query: &[i16]) -> Vec<i32> {
    assert!(query.len().is_multiple_of(LANES), "vectors are padded");
    let mut all = vec![0; codes.len()];
    let share = codes.len().div_ceil(STREAMS);
    for first in 0..share {
        let positions: [usize; STREAMS] =
            std::array::from_fn(|stream| (first + stream * share).min(codes.len() - 1));
        let codes = positions.map(|position| codes[position]);
        let products = match_target! {
            "x86_64+avx2" => avx2_products(codes, query),
            _ => codes.map(|code| plain_product(code, query)),
        };
        for (position, product) in positions.into_iter().zip(products) {
            all[position] = product;
        }
    }
    all
}

fn plain_product(code: &[u8], query: &[i16]) -> i32 {
    let mut sum = 0i32;
    for (byte, integer) in code.iter().zip(query) {
        sum = sum.wrapping_add(i32::from(byte.cast_signed()) * i32::from(*integer));
    }
    sum
}

/// The compiler would use only half of each register, and one code at a time. Setting all lanes
/// compiles to one load, and needs no `unsafe`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
#[inline]
fn avx2_products(codes: [&[u8]; STREAMS], query: &[i16]) -> [i32; STREAMS] {
    use std::arch::x86_64::{
        _mm_add_epi32, _mm_extract_epi32, _mm_set_epi64x, _mm256_add_epi32, _mm256_castsi256_si128,
        _mm256_cvtepi8_epi16, _mm256_extracti128_si256, _mm256_hadd_epi32, _mm256_madd_epi16,
        _mm256_setr_epi16, _mm256_setzero_si256,
    };
    let query = query.as_chunks::<LANES>().0;
    let codes = codes.map(|code| &code.as_chunks::<LANES>().0[..query.len()]);
    let mut sums = [_mm256_setzero_si256(); STREAMS];
    for (group, x) in query.iter().enumerate() {
        let integers = _mm256_setr_epi16(
            x[0], x[1], x[2], x[3], x[4], x[5], x[6], x[7], x[8], x[9], x[10], x[11], x[12], x[13],
            x[14], x[15],
        );
        for (sum, code) in sums.iter_mut().zip(codes) {
            let half = |half: usize| i64::from_le_bytes(code[group].as_chunks().0[half]);
            let bytes = _mm256_cvtepi8_epi16(_mm_set_epi64x(half(1), half(0)));
            *sum = _mm256_add_epi32(*sum, _mm256_madd_epi16(bytes, integers));
        }
    }
    let [a, b, c, d] = sums;
    let halves = _mm256_hadd_epi32(_mm256_hadd_epi32(a, b), _mm256_hadd_epi32(c, d));
    let all = _mm_add_epi32(_mm256_castsi256_si128(halves), _mm256_extracti128_si256::<1>(halves));
    [
        _mm_extract_epi32::<0>(all),
        _mm_extract_epi32::<1>(all),
        _mm_extract_epi32::<2>(all),
        _mm_extract_epi32::<3>(all),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn all_processors_get_the_same_products() {
        let mut rng = Rng::new(1);
        for count in 0..40 {
            let len = LANES * (1 + count % 7);
            let query = Vec::from_iter((0..len).map(|_| rng.next_u64() as i16));
            let bytes = Vec::from_iter((0..count * len).map(|_| rng.next_u64() as u8));
            let codes = Vec::from_iter(bytes.chunks(len));
            let plain = Vec::from_iter(codes.iter().map(|code| plain_product(code, &query)));
            assert_eq!(products(&codes, &query), plain);
        }
    }
}
