//! Unwinds handwritten stacks. Addresses below 100 have frame pointers and no rule, those from 100 keep only
//! their return address and one more word on the stack, and those from 900 are entry points.

use super::*;

/// The stack's words begin at address 1,000, which is also the stack pointer.
#[track_caller]
fn check(words: &[u64], frame_pointer: u64, walked: &[u64], expected: (&[u64], bool)) {
    let bytes = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    let copy = StackCopy { stack_pointer: 1_000, frame_pointer, start: 1_000, bytes, ..StackCopy::default() };
    let (frames, is_cut) = unwind(&copy, walked, |address| match address {
        ..100 => None,
        100..900 => Some(Rule::Caller { base: Base::StackPointer, offset: 16, frame_pointer_at: None }),
        900.. => Some(Rule::Outermost),
    });
    assert_eq!((&frames[..], is_cut), expected);
}

#[test]
fn rules_lead_to_the_entry_point_or_to_the_end_of_the_copy() {
    check(&[0, 120, 0, 950, 7, 7], 0, &[110], (&[110, 120, 950], false));
    check(&[0, 120, 0, 130], 0, &[110], (&[110, 120, 130], true));
}

#[test]
fn the_kernels_walk_continues_a_stack_beyond_the_copy() {
    // The walk skips 20, whose callee has no frame of its own.
    check(&[0, 20, 5_000, 30], 1_016, &[110, 30, 40, 50], (&[110, 20, 30, 40, 50], false));
    check(&[], 5_000, &[10, 20, 30], (&[10, 20, 30], false));
}

#[test]
fn a_32_bit_program_keeps_the_kernels_walk() {
    check(&[20 << 32 | 1_008, 30 << 32], 1_000, &[10, 20, 30], (&[10, 20, 30], false));
}
