//! Mutations of bytes and of JSON trees.

use std::ops::Range;

use rand::{
    RngExt,
    rngs::StdRng,
    seq::{IndexedRandom, IteratorRandom},
};
use serde_json::{Value, json};

use crate::corpus::Corpus;

pub const INPUT_BYTES_MAX: usize = 64 << 10;

/// Values at the edges of integer, floating-point and character ranges.
const TOKENS: &[&[u8]] = &[
    b"0",
    b"-1",
    b"2147483647",
    b"-2147483648",
    b"4294967296",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"18446744073709551615",
    b"77777777777",
    b"1e308",
    b"1e-400",
    b"\0",
    b"\x7f\xff\xff\xff",
    b"\x80\0\0\0\x7f\xff\xff\xff\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    "é".as_bytes(),
    "😀".as_bytes(),
];

/// Returns a mutated copy of an input from the corpus.
pub fn mutate(corpus: &Corpus<'_>, rng: &mut StdRng) -> Vec<u8> {
    let mut input = corpus.choose(rng).to_vec();
    for _ in 0..1 << rng.random_range(0..3) {
        let other = corpus.choose(rng);
        let parse =
            |bytes| serde_json::from_slice::<Value>(bytes).ok().filter(|tree| tree.is_object() || tree.is_array());
        match parse(&input).filter(|_| rng.random_ratio(7, 8)) {
            Some(mut tree) => {
                mutate_tree(&mut tree, &mut parse(other).unwrap_or_default(), rng);
                input = tree.to_string().into_bytes();
            }
            None => mutate_bytes(&mut input, other, rng),
        }
        input.truncate(INPUT_BYTES_MAX);
    }
    input
}

/// Chooses a range of `bytes`, which is usually short.
fn range(bytes: &[u8], rng: &mut StdRng) -> Range<usize> {
    let start = rng.random_range(0..=bytes.len());
    let length_max: usize = 1 << rng.random_range(0..7);
    start..bytes.len().min(start + rng.random_range(1..=length_max))
}

/// Chooses a number of repetitions, which is usually small.
fn repetitions(rng: &mut StdRng) -> usize {
    let bits = if rng.random_ratio(1, 4) { 13 } else { 6 };
    1 << rng.random_range(1..bits)
}

fn mutate_bytes(input: &mut Vec<u8>, other: &[u8], rng: &mut StdRng) {
    let Range { start, end } = range(input, rng);
    let mut piece = match rng.random_range(0..4) {
        0 => vec![rng.random()],
        1 => TOKENS.choose(rng).map_or_else(Vec::new, |token| token.to_vec()),
        _ => other[range(other, rng)].to_vec(),
    };

    let replaced = match rng.random_range(0..8) {
        0 => return input.get_mut(start).into_iter().for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        // Keep the offsets, on which binary formats depend.
        1 | 2 => start..input.len().min(start + piece.len()),
        3 => start..start,
        4 => start..end,
        5 => return drop(input.drain(start..end)),
        6 => {
            piece = input[start..end].repeat(repetitions(rng));
            start..end
        }
        _ => {
            // Repeat what precedes and what follows the range, which nests it.
            let times = repetitions(rng).min(INPUT_BYTES_MAX / input.len().max(1));
            piece = [&input[..start].repeat(times), &input[start..end], &input[end..].repeat(times)].concat();
            0..input.len()
        }
    };
    input.splice(replaced, piece);
}

/// Walks down to a random node.
fn descend<'v>(tree: &'v mut Value, rng: &mut StdRng) -> &'v mut Value {
    let count = tree.as_array().map(Vec::len).or(tree.as_object().map(serde_json::Map::len)).unwrap_or(0);
    if count == 0 || rng.random_ratio(1, 5) {
        return tree;
    }

    let index = rng.random_range(0..count);
    match tree {
        Value::Array(items) => descend(&mut items[index], rng),
        Value::Object(members) => descend(members.values_mut().nth(index).expect("the index is in range"), rng),
        scalar => scalar,
    }
}

fn mutate_tree(tree: &mut Value, other: &mut Value, rng: &mut StdRng) {
    let donor = descend(other, rng).take();
    match (descend(tree, rng), donor, rng.random_range(0..5)) {
        (Value::Object(members), Value::Object(added), 0..3) => members.extend(added.into_iter().choose(rng)),
        (Value::Object(members), _, 0..4) => _ = members.keys().choose(rng).cloned().map(|key| members.remove(&key)),
        (Value::Array(items), Value::Array(added), 0..2) => items.extend(added),
        (Value::Array(items), _, 2) if items.len() < 16 => {
            *items = std::iter::repeat_n(items.clone(), repetitions(rng).min(128)).flatten().collect();
        }
        (Value::Array(items), _, 3) => items.reverse(),
        (Value::String(text), donor, 0..3) => {
            let mut bytes = std::mem::take(text).into_bytes();
            mutate_bytes(&mut bytes, donor.as_str().unwrap_or_default().as_bytes(), rng);
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
        (node, donor, _) => {
            let edges =
                json!([null, true, "", [], {}, [null], [[]], [{}], 0, -1, 1.5, i64::MIN, i64::MAX, u64::MAX, 1e308]);
            *node = if rng.random() { donor } else { edges[rng.random_range(0..15_usize)].clone() };
        }
    }
}
