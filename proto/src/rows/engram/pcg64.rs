//! numpy's `default_rng(seed).integers(0, bound, dtype=int64)`, bit for bit: what the multipliers
//! of Engram layers are drawn with.
//!
//! A `SeedSequence` of the seed starts PCG64 (XSL-RR, 128 bits of state); Lemire's method takes its
//! words to the bound. <https://numpy.org/doc/stable/reference/random/bit_generators/pcg64.html>

/// The generator's multiplier.
const STEP: u128 = 0x2360_ED05_1FC6_5DA4_4385_DF64_9FCC_F645;

/// PCG64.
#[derive(Debug)]
pub(super) struct Pcg64 {
    state: u128,
    increment: u128,
}

impl Pcg64 {
    /// `default_rng(seed)`.
    pub fn seeded(seed: u128) -> Self {
        let [s0, s1, i0, i1] = seed_words(seed).map(u128::from);
        let mut draw = Self {
            state: 0,
            increment: (i0 << 64 | i1) << 1 | 1,
        };
        draw.step();
        draw.state = draw.state.wrapping_add(s0 << 64 | s1);
        draw.step();
        draw
    }

    /// `integers(0, bound)`, for bounds above 2^32 only: numpy uses 32-bit words for smaller ones.
    pub fn below(&mut self, bound: u64) -> u64 {
        debug_assert!(bound > 1 << 32);
        loop {
            let product = u128::from(self.word()) * u128::from(bound);
            // Words below this remainder would favour small results.
            if product as u64 >= bound.wrapping_neg() % bound {
                return (product >> 64) as u64;
            }
        }
    }

    fn step(&mut self) {
        self.state = self.state.wrapping_mul(STEP).wrapping_add(self.increment);
    }

    fn word(&mut self) -> u64 {
        self.step();
        let folded = (self.state >> 64) as u64 ^ self.state as u64;
        folded.rotate_right((self.state >> 122) as u32)
    }
}

/// The state of `SeedSequence`'s hash, whose constant changes with each value.
struct SeedHash {
    constant: u32,
    factor: u32,
}

impl SeedHash {
    fn mix(&mut self, value: u32) -> u32 {
        let value = value ^ self.constant;
        self.constant = self.constant.wrapping_mul(self.factor);
        let value = value.wrapping_mul(self.constant);
        value ^ value >> 16
    }
}

/// `SeedSequence(seed).generate_state(4, uint64)`.
fn seed_words(seed: u128) -> [u64; 4] {
    let mut hash = SeedHash {
        constant: 0x43B0_D7E5,
        factor: 0x931E_8875,
    };
    // A seed of up to 128 bits fits numpy's pool of four words, so none is left to mix in later.
    let mut pool = [0, 32, 64, 96].map(|shift| hash.mix((seed >> shift) as u32));
    for from in 0..4 {
        for to in (0..4).filter(|&to| to != from) {
            let other = hash.mix(pool[from]).wrapping_mul(0x4973_F715);
            let mixed = pool[to].wrapping_mul(0xCA01_F9DD).wrapping_sub(other);
            pool[to] = mixed ^ mixed >> 16;
        }
    }
    let mut hash = SeedHash {
        constant: 0x8B51_F9DD,
        factor: 0x58F3_8DED,
    };
    let words: [u32; 8] = std::array::from_fn(|at| hash.mix(pool[at % 4]));
    std::array::from_fn(|at| u64::from(words[2 * at]) | u64::from(words[2 * at + 1]) << 32)
}
