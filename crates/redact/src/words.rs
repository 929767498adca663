//! Tells words from random characters, with a vocabulary and the letter pairs in it.
//!
//! `words.txt` is a model-written list of the English in routes and in servers' error messages. A secret that
//! consists of these words is not recognized, so the list has no names and no everyday nouns.

use std::sync::LazyLock;

use rustc_hash::FxHashSet;

const VOCABULARY: &str = include_str!("words.txt");
/// Longer than any two words that are written as one.
const WORD_BYTES_MAX: usize = 32;
/// Endings, and what they may have replaced.
const ENDINGS: [(&str, &str); 11] = [
    ("s", ""),
    ("es", ""),
    ("ies", "y"),
    ("d", ""),
    ("ed", ""),
    ("ied", "y"),
    ("ing", ""),
    ("ing", "e"),
    ("er", ""),
    ("ly", ""),
    ("ion", "e"),
];

// How many bits of surprise a name has in each of these, against about 3.5 in a letter of a word.
const FIRST_BITS: f32 = 4.5;
const DIGIT_BITS: f32 = 4.0;
const NEW_WORD_BITS: f32 = 7.5;
const NEW_NUMBER_BITS: f32 = 9.0;
/// Extra for a part with one or two letters.
const SHORT_PART_BITS: f32 = 2.5;

static WORDS: LazyLock<FxHashSet<&[u8]>> =
    LazyLock::new(|| VOCABULARY.split_ascii_whitespace().map(str::as_bytes).collect());

/// The surprise of a letter after another one.
static PAIR_BITS: LazyLock<[[f32; 26]; 26]> = LazyLock::new(|| {
    // Where words are joined, any letter can follow.
    const JOINED_SHARE: f32 = 0.08;
    let (mut pairs, mut letters) = ([[0.0_f32; 26]; 26], [1.0_f32; 26]);
    for pair in VOCABULARY.as_bytes().windows(2).filter(|pair| pair.iter().all(u8::is_ascii_lowercase)) {
        pairs[index(pair[0])][index(pair[1])] += 1.0;
        letters[index(pair[1])] += 1.0;
    }
    let total: f32 = letters.iter().sum();
    let mut bits: [[f32; 26]; 26] = pairs.map(|counts| {
        let sum = counts.iter().sum::<f32>().max(1.0);
        let share =
            |next: usize| (1.0 - JOINED_SHARE) * counts[next] / sum + JOINED_SHARE * letters[next] / total;
        std::array::from_fn(|next| -share(next).log2())
    });
    // Padding such as `xxxx` is not random.
    for (letter, row) in bits.iter_mut().enumerate() {
        row[letter] = row[letter].min(FIRST_BITS);
    }
    bits
});

/// Room for a word.
pub(crate) type Buffer = [u8; WORD_BYTES_MAX];

/// A word in lower case, without an allocation. One that is too long for the buffer is empty.
pub(crate) fn lowercase<'a>(word: &'a [u8], buffer: &'a mut Buffer) -> &'a [u8] {
    let Some(lower) = buffer.get_mut(..word.len()) else { return &[] };
    if !word.iter().any(u8::is_ascii_uppercase) {
        return word;
    }
    lower.copy_from_slice(word);
    lower.make_ascii_lowercase();
    lower
}

/// The runs of letters and digits.
pub(crate) fn runs(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| !byte.is_ascii_alphanumeric()).filter(|run| !run.is_empty())
}

/// The words and numbers of a name: `XML`, `Http`, `2` and `request` in `XMLHttp2_request`.
pub(crate) fn parts(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        rest = &rest[rest.iter().position(u8::is_ascii_alphanumeric)?..];
        rest.split_off(..part_length(rest))
    })
}

/// Whether a name consists of known words and at most two small numbers, as `v1beta2` does.
pub(crate) fn is_vocabulary(name: &[u8]) -> bool {
    let mut numbers = 0;
    name.is_ascii()
        && parts(name).all(|part| {
            if !part[0].is_ascii_digit() {
                return is_known(lowercase(part, &mut Buffer::default()));
            }
            numbers += 1;
            part.len() <= 2 && numbers <= 2
        })
}

/// How much more likely it is that letters and digits are random than that they are a name, in bits.
pub(crate) fn randomness(run: &[u8]) -> f32 {
    let (pairs, mut bits, mut is_first) = (&*PAIR_BITS, 0.0, true);
    for part in parts(run) {
        let is_number = part[0].is_ascii_digit();
        bits += match (std::mem::take(&mut is_first), is_number) {
            (true, _) => FIRST_BITS,
            (false, true) => NEW_NUMBER_BITS,
            (false, false) => NEW_WORD_BITS,
        };
        if is_number {
            bits += DIGIT_BITS * (part.len() - 1) as f32;
        } else {
            bits += part.windows(2).map(|pair| pairs[index(pair[0])][index(pair[1])]).sum::<f32>();
            bits += if part.len() <= 2 { SHORT_PART_BITS } else { 0.0 };
        }
    }
    let size = |class: fn(&u8) -> bool, size: f32| if run.iter().any(class) { size } else { 0.0 };
    let alphabet = size(u8::is_ascii_lowercase, 26.0)
        + size(u8::is_ascii_uppercase, 26.0)
        + size(u8::is_ascii_digit, 10.0);
    // A number alone is no evidence, so the alphabet has at least the letters.
    bits - alphabet.max(26.0).log2() * run.iter().filter(|byte| byte.is_ascii_alphanumeric()).count() as f32
}

fn index(letter: u8) -> usize {
    usize::from((letter | 0x20) - b'a')
}

/// Whether it is a known word or two of them, in lower case.
fn is_known(word: &[u8]) -> bool {
    let is_joined = |at: usize| WORDS.contains(&word[..at]) && is_inflected(&word[at..]);
    let prefixed = [&b"un"[..], b"re", b"de"].into_iter().filter_map(|prefix| word.strip_prefix(prefix));
    is_inflected(word)
        || prefixed.filter(|rest| rest.len() >= 3).any(is_inflected)
        || (3..word.len().saturating_sub(2)).any(is_joined)
}

fn is_inflected(word: &[u8]) -> bool {
    let has_stem = |(ending, replaced): &(&str, &str)| {
        let stem = word.strip_suffix(ending.as_bytes()).filter(|stem| stem.len() >= 2);
        stem.is_some_and(|stem| {
            let mut whole = Buffer::default();
            whole.iter_mut().zip(stem.iter().chain(replaced.as_bytes())).for_each(|(to, from)| *to = *from);
            WORDS.contains(&whole[..stem.len() + replaced.len()])
        })
    };
    WORDS.contains(word) || ENDINGS.iter().any(has_stem)
}

fn part_length(run: &[u8]) -> usize {
    let count =
        |from: usize, class: fn(&u8) -> bool| run[from..].iter().take_while(|byte| class(byte)).count();
    match count(0, u8::is_ascii_uppercase) {
        0 if run[0].is_ascii_digit() => count(0, u8::is_ascii_digit),
        capitals @ (0 | 1) => capitals + count(capitals, u8::is_ascii_lowercase),
        capitals => capitals - usize::from(run.get(capitals).is_some_and(u8::is_ascii_lowercase)),
    }
}
