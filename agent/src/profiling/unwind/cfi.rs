//! Evaluates the call frame information of one x86-64 function. No I/O.

use gimli::{
    BaseAddresses, CfaRule, EhFrame, EhFrameOffset, LittleEndian, RegisterRule, UnwindContext,
    UnwindSection as _, X86_64,
};

/// How to find the caller of the code at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The caller's stack pointer is `base` plus `offset`, and the return address is just below it. The
    /// caller's frame pointer is relative to it too, unless it is still in its register.
    Caller { base: Base, offset: i32, frame_pointer_at: Option<i16> },
    /// This is the entry point of a program or thread.
    Outermost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Base {
    StackPointer,
    FramePointer,
}

/// `entry` is a function's FDE, which is linked at `entry_address`, and `common` is its CIE. Returns `None`
/// if they do not cover the address, or need expressions or other registers.
pub(crate) fn rule(common: &[u8], entry: &[u8], entry_address: u64, address: u64) -> Option<Rule> {
    // A section of only these two, in which the FDE keeps its address and points back to the start.
    let pointer = u32::try_from(common.len() + 4).ok()?.to_le_bytes();
    let bytes = [common, entry.get(..4)?, &pointer, entry.get(8..)?].concat();
    let bases = BaseAddresses::default().set_eh_frame(entry_address.wrapping_sub(common.len() as u64));
    let section = EhFrame::new(&bytes, LittleEndian);
    let function =
        section.fde_from_offset(&bases, EhFrameOffset(common.len()), EhFrame::cie_from_offset).ok()?;
    let mut context = UnwindContext::new();
    let row = function.unwind_info_for_address(&section, &bases, &mut context, address).ok()?;
    match row.register(X86_64::RA) {
        Some(RegisterRule::Offset(-8)) => {}
        Some(RegisterRule::Undefined) => return Some(Rule::Outermost),
        _ => return None,
    }
    let (base, offset) = match *row.cfa() {
        CfaRule::RegisterAndOffset { register: X86_64::RSP, offset } => (Base::StackPointer, offset),
        CfaRule::RegisterAndOffset { register: X86_64::RBP, offset } => (Base::FramePointer, offset),
        CfaRule::RegisterAndOffset { .. } | CfaRule::Expression(_) => return None,
    };
    let frame_pointer_at = match row.register(X86_64::RBP) {
        Some(RegisterRule::Offset(offset)) => Some(offset.try_into().ok()?),
        _ => None,
    };
    Some(Rule::Caller { base, offset: offset.try_into().ok()?, frame_pointer_at })
}
