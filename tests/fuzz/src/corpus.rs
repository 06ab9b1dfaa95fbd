//! The inputs that mutations start from. Without coverage feedback, an input is kept if it yields a new kind of error
//! or has a new order of size.

use std::collections::HashMap;

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use crate::Outcome;

/// Maximum number of kept inputs.
const INPUTS_MAX: usize = 2000;

pub struct Corpus<'a> {
    seeds: &'a [Vec<u8>],
    rejected: Vec<Vec<u8>>,
    accepted: Vec<Vec<u8>>,
    /// The index of the input for each class of outcome and order of size.
    slots: HashMap<(Option<String>, u32), usize>,
}

impl<'a> Corpus<'a> {
    pub fn new(seeds: &'a [Vec<u8>]) -> Self {
        Self { seeds, rejected: Vec::new(), accepted: Vec::new(), slots: HashMap::new() }
    }

    /// Chooses an input. Seeds and accepted inputs are favoured, since they reach the later stages of a parser.
    pub fn choose(&self, rng: &mut StdRng) -> &[u8] {
        let inputs = match rng.random_range(0..5) {
            0 => &self.rejected,
            1 | 2 => &self.accepted,
            _ => self.seeds,
        };

        // Shorter inputs run faster.
        let shorter = [inputs.choose(rng), inputs.choose(rng)].into_iter().flatten().min_by_key(|input| input.len());
        shorter.or_else(|| self.seeds.choose(rng)).map_or(&[], Vec::as_slice)
    }

    /// Keeps an input if it is the first of its class, and sometimes in place of an earlier one.
    pub fn offer(&mut self, input: Vec<u8>, outcome: &Outcome, rng: &mut StdRng) {
        let key = (outcome.as_ref().err().map(|message| class(message)), input.len().checked_ilog2().unwrap_or(0));
        let inputs = if outcome.is_ok() { &mut self.accepted } else { &mut self.rejected };
        match self.slots.get(&key) {
            Some(slot) if rng.random_ratio(1, 4) => inputs[*slot] = input,
            None if inputs.len() < INPUTS_MAX => {
                self.slots.insert(key, inputs.len());
                inputs.push(input);
            }
            _ => {}
        }
    }
}

/// Returns the first plain words of an error message, which leaves out most of what it quotes from the input.
fn class(message: &str) -> String {
    let words = message.split(' ').take(20).filter(|word| word.bytes().all(|byte| byte.is_ascii_lowercase()));
    words.take(4).collect()
}
