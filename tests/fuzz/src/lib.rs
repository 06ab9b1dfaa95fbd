//! Runs fuzz targets, and counts allocations for budget tests.
//!
//! Use this crate only as a dev-dependency: it replaces the global allocator of each test binary that refers to it.
//! [`count_allocations`] measures a closure. Around an `await` on a single-threaded runtime, subtract two readings of
//! [`allocations`].
//!
//! A target is an ordinary test, which runs its seeds and a fixed sequence of their mutations. `scripts/fuzz.sh` builds
//! it with coverage instrumentation and the feature `libfuzzer`, and sets these variables:
//!
//! | Variable | Effect |
//! |---|---|
//! | `FUZZ_DIR` | Runs the target under libFuzzer, with its corpus and failing inputs in this directory |
//! | `FUZZ_SECONDS` | Limits that run |
//! | `FUZZ_INPUT` | Runs only the input in this file, in any build |

mod allocator;
mod corpus;
#[cfg_attr(not(feature = "libfuzzer"), expect(dead_code, reason = "clippy checks it without building libFuzzer"))]
mod libfuzzer;
mod mutate;
pub mod tar;

use std::{
    env,
    fs::{self, File},
    os::unix::fs::FileExt,
    panic::{self, AssertUnwindSafe},
};

use rand::{SeedableRng, rngs::StdRng};

pub use self::allocator::{allocations, count_allocations};
use self::corpus::Corpus;

/// The result of a parser: its error message, if it rejected the input.
pub type Outcome = Result<(), String>;

/// The configuration of a fuzz target.
#[derive(Debug)]
pub struct Fuzzer {
    name: &'static str,
    seeds: Vec<Vec<u8>>,
    iterations: usize,
    memory_limit: usize,
}

impl Fuzzer {
    /// Creates a target that starts from `seeds`, which are also its dictionary. Those that are JSON are mutated as trees
    /// as well as bytes.
    pub fn new<S: AsRef<[u8]>>(name: &'static str, seeds: impl IntoIterator<Item = S>) -> Self {
        let seeds = seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect();
        Self { name, seeds, iterations: 2000, memory_limit: 16 << 20 }
    }

    /// Sets the number of inputs in an ordinary test run. The default is 2,000.
    #[must_use]
    pub fn iterations(self, iterations: usize) -> Self {
        Self { iterations, ..self }
    }

    /// Sets the memory that one input, of at most 64 KiB, may have allocated at once. The default is 16 MiB.
    #[must_use]
    pub fn memory_limit_mib(self, limit: usize) -> Self {
        Self { memory_limit: limit << 20, ..self }
    }

    /// Like [`Self::run`], for a parser of text.
    pub fn run_text(self, mut target: impl FnMut(&str) -> Outcome) {
        self.run(|input| target(&String::from_utf8_lossy(input)));
    }

    /// Fuzzes `target`. Only the allocations of the calling thread are measured.
    ///
    /// # Panics
    /// Panics if the target panics or exceeds the memory limit, or if it rejects all its seeds.
    pub fn run(self, mut target: impl FnMut(&[u8]) -> Outcome) {
        if let Some(path) = env::var_os("FUZZ_INPUT") {
            let outcome = self.check(&mut target, &fs::read(path).expect("FUZZ_INPUT is readable"));
            return report(&format!("{}: {:?}", self.name, outcome.unwrap_or_else(|failure| panic!("{failure}"))));
        }

        #[cfg(feature = "libfuzzer")]
        if let Some(dir) = env::var_os("FUZZ_DIR") {
            libfuzzer::run(dir.as_ref(), &self.seeds, &mut |input| {
                if let Err(failure) = self.check(&mut target, input) {
                    report(&format!("{}: {failure}", self.name));
                    std::process::abort();
                }
            });
        }

        self.run_deterministically(&mut target);
    }

    fn run_deterministically(&self, target: &mut dyn FnMut(&[u8]) -> Outcome) {
        let mut rng = StdRng::seed_from_u64(0);
        let mut corpus = Corpus::new(&self.seeds);

        // Each input is saved before it runs, because a stack overflow aborts the process.
        let path = env::temp_dir().join(format!("fuzz-{}-{}", self.name, std::process::id()));
        let saved = File::create(&path).expect("the temporary directory is writable");

        let mut has_accepted = false;
        for run in 0..self.iterations {
            let input = self.seeds.get(run).cloned().unwrap_or_else(|| mutate::mutate(&corpus, &mut rng));
            saved.write_all_at(&input, 0).and_then(|()| saved.set_len(input.len() as u64)).expect("the input is saved");

            let outcome = self.check(target, &input).unwrap_or_else(|failure| {
                let start = input[..input.len().min(2000)].escape_ascii();
                panic!("{}: {failure}\ninput: {start}\nreproduce with FUZZ_INPUT={}", self.name, path.display())
            });

            has_accepted |= outcome.is_ok();
            assert!(has_accepted || run + 1 < self.seeds.len(), "{}: all seeds were rejected: {outcome:?}", self.name);
            corpus.offer(input, &outcome, &mut rng);
        }

        fs::remove_file(path).expect("the saved input is removable");
    }

    /// Runs one input. Fails with a description of the fault that it found.
    fn check(&self, target: &mut dyn FnMut(&[u8]) -> Outcome, input: &[u8]) -> Result<Outcome, String> {
        let (result, peak) =
            allocator::measure(self.memory_limit, || panic::catch_unwind(AssertUnwindSafe(|| target(input))));
        match result {
            Err(_) => Err("panicked".into()),
            Ok(_) if peak > self.memory_limit => Err(format!("allocated {peak} bytes")),
            Ok(outcome) => Ok(outcome),
        }
    }
}

#[allow(clippy::print_stdout, reason = "the summary is a test's output")]
fn report(summary: &str) {
    println!("{summary}");
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    fn failure(target: fn(&[u8]) -> Outcome) -> String {
        Fuzzer::new("test", [""]).memory_limit_mib(1).check(&mut { target }, b"").unwrap_err()
    }

    #[test]
    fn panics_and_large_allocations_are_failures() {
        assert_eq!(failure(|input| Err(input[0].to_string())), "panicked");
        assert!(failure(|_| Err(black_box(vec![0_u8; 2 << 20]).len().to_string())).starts_with("allocated 209"));
    }

    #[test]
    fn freed_memory_does_not_count() {
        let ((), peak) = allocator::measure(1 << 20, || (0..100).for_each(|_| drop(black_box(vec![0_u8; 1000]))));
        assert_eq!(peak, 1000);
    }

    #[test]
    fn allocations_are_counted_even_if_freed() {
        let ((), count) = count_allocations(|| (0..100).for_each(|_| drop(black_box(vec![0_u8; 1000]))));
        assert_eq!(count, 100);
    }

    #[test]
    fn mutations_nest_deeply_and_mix_seeds() {
        let mut depth = 0;
        let mut is_mixed = false;
        Fuzzer::new("test", ["(a)", "[b]"]).run_text(|text| {
            depth = depth.max(text.chars().take_while(|character| *character == '(').count());
            is_mixed |= text.contains('a') && text.contains('b');
            Ok(())
        });
        assert!(depth > 100 && is_mixed, "{depth}");
    }
}
