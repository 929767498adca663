//! Unwinds a copy of the top of an x86-64 stack, with the rules in each file's `.eh_frame`. No I/O.
//!
//! Code without a rule, such as Go and JIT-compiled code, is assumed to have frame pointers. Where the copy
//! ends, the kernel's walk of the frame pointers continues the stack, if it passes through the same frame.

pub(super) mod cfi;
pub(super) mod table;
#[cfg(test)]
mod tests;

use cfi::{Base, Rule};

use crate::ebpf::events::host::{StackCopy, USER_FRAMES};

/// The rule of a function that has pushed the frame pointer and set it.
const WITH_FRAME_POINTER: Rule =
    Rule::Caller { base: Base::FramePointer, offset: 16, frame_pointer_at: Some(-16) };

/// Returns a sample's addresses, innermost first, and whether outer ones are known to be missing. `walked`
/// has those from the kernel, and `rule` looks up an address.
pub(super) fn unwind(
    copy: &StackCopy,
    walked: &[u64],
    mut rule: impl FnMut(u64) -> Option<Rule>,
) -> (Vec<u64>, bool) {
    let word = |address: u64| {
        let at = usize::try_from(address.checked_sub(copy.start)?).ok()?;
        Some(u64::from_le_bytes(*copy.bytes.get(at..)?.first_chunk()?))
    };
    let Some(&innermost) = walked.first() else { return (Vec::new(), false) };
    let (mut frames, mut stack_pointer, mut frame_pointer) =
        (vec![innermost], copy.stack_pointer, copy.frame_pointer);
    // A return address may be the start of the next function.
    let mut address = innermost;
    while frames.len() < USER_FRAMES {
        let found = rule(address);
        let Rule::Caller { base, offset, frame_pointer_at } = found.unwrap_or(WITH_FRAME_POINTER) else {
            return (frames, false);
        };
        let from = if base == Base::FramePointer { frame_pointer } else { stack_pointer };
        let caller = from.wrapping_add_signed(offset.into());
        let Some(next) = word(caller.wrapping_sub(8)).filter(|_| caller > stack_pointer) else {
            let mut chain =
                std::iter::successors(Some(copy.frame_pointer), |at| word(*at)).take(walked.len());
            let joined = chain.position(|at| at == frame_pointer).filter(|_| base == Base::FramePointer);
            frames.extend(joined.into_iter().flat_map(|at| &walked[at + 1..]));
            return (frames, joined.is_none() && found.is_some());
        };
        // Only the kernel knows that a program has 32 bits.
        if found.is_none() && frames.len() == 1 && walked.get(1) != Some(&next) {
            return (walked.to_vec(), false);
        }
        if next == 0 {
            return (frames, false);
        }
        if let Some(at) = frame_pointer_at {
            frame_pointer = word(caller.wrapping_add_signed(at.into())).unwrap_or(frame_pointer);
        }
        (stack_pointer, address) = (caller, next - 1);
        frames.push(next);
    }
    (frames, true)
}
