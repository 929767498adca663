//! Tests for stack folding, per-period aggregation, waits and the off-CPU sampling rate.

use super::*;

/// A fake symbolizer that echoes its arguments.
struct EchoSymbolizer;

impl Symbolizer for EchoSymbolizer {
    fn user(&mut self, pid: u32, space: u64, address: u64, is_call: bool) -> Arc<str> {
        if address == 13 {
            return UNKNOWN.into();
        }
        format!("u{pid}.{space}.{address}{}", if is_call { "c" } else { "" }).into()
    }
    fn kernel(&mut self, address: u64, is_call: bool) -> Arc<str> {
        if address == 666 {
            return "[k] bpf_prog_6d86cd87_off_cpu".into();
        }
        format!("[k] {address}{}", if is_call { "c" } else { "" }).into()
    }
    fn python(&mut self, _: u32, _: u64, frames: &[u64]) -> Option<PythonStack> {
        let functions = frames.iter().map(|frame| format!("p{frame}").into()).collect();
        (!frames.is_empty()).then_some(PythonStack { functions, interpreter: 100..200 })
    }
}

fn stack(state: ThreadState, thread: u32, time: u64, user: &[u64]) -> Stack {
    Stack {
        time,
        state,
        pid: 7,
        thread,
        thread_name: "main".to_owned(),
        space: 1,
        weight: 1.0,
        kernel: vec![],
        user: user.to_vec(),
        python: vec![],
    }
}

fn take(profile: &mut Profile, now: u64) -> Vec<(ThreadState, String, u64)> {
    let rows = profile.take(now, [0, 1], |_, thread| thread != 99, |_| "app".into());
    rows.into_iter().map(|row| (row.state, row.folded.to_string(), row.value)).collect()
}

#[test]
fn samples_without_a_copy_of_their_stack_are_counted() {
    let mut profile = Profile::new(100);
    profile.stack_copy(StackCopy {
        time: 5,
        thread: 1,
        stack_pointer: 0,
        frame_pointer: 0,
        start: 0,
        bytes: vec![],
    });
    // The last one is a kernel thread, which has no such stack.
    for (time, user) in [(5, &[10][..]), (6, &[10]), (7, &[])] {
        profile.stack(stack(ThreadState::OnCpu, 1, time, user), &mut EchoSymbolizer);
    }
    assert_eq!([profile.take_uncopied(), profile.take_uncopied()], [1, 0]);
}

#[test]
fn samples_are_summed_and_folded_outermost_first() {
    let mut profile = Profile::new(100);
    for _ in 0..3 {
        // The innermost frame is the agent's own eBPF program.
        let kernel = vec![666, 5, 6];
        profile.stack(Stack { kernel, ..stack(ThreadState::OnCpu, 1, 0, &[10, 20]) }, &mut EchoSymbolizer);
    }
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &[10]), &mut EchoSymbolizer);
    assert_eq!(
        take(&mut profile, 0),
        [
            (ThreadState::OnCpu, "[t] main;u7.1.10".to_owned(), 10_000),
            (ThreadState::OnCpu, "[t] main;u7.1.20c;u7.1.10;[k] 6c;[k] 5c".to_owned(), 30_000),
        ]
    );
    assert_eq!(take(&mut profile, 0), []);
}

#[test]
fn frames_after_an_unmapped_address_are_dropped() {
    let mut profile = Profile::new(100);
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &[10, 13, 20]), &mut EchoSymbolizer);
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &[13, 20]), &mut EchoSymbolizer);
    let folded: Vec<String> = take(&mut profile, 0).into_iter().map(|(_, folded, _)| folded).collect();
    assert_eq!(folded, ["[t] main;u7.1.10", "[t] main;u7.1.20c;[unknown]"]);
}

#[test]
fn a_placeholder_does_not_outlast_the_samples_that_had_no_name() {
    struct UnreadPerfMap;
    impl Symbolizer for UnreadPerfMap {
        fn user(&mut self, _: u32, _: u64, _: u64, _: bool) -> Arc<str> {
            "[Node.js code]".into()
        }
        fn kernel(&mut self, _: u64, _: bool) -> Arc<str> {
            UNKNOWN.into()
        }
    }
    let mut profile = Profile::new(100);
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &[10]), &mut UnreadPerfMap);
    for _ in 0..3 {
        profile.stack(stack(ThreadState::OnCpu, 1, 0, &[10]), &mut EchoSymbolizer);
    }
    assert_eq!(
        take(&mut profile, 0),
        [
            (ThreadState::OnCpu, "[t] main;[Node.js code]".to_owned(), 10_000),
            (ThreadState::OnCpu, "[t] main;u7.1.10".to_owned(), 30_000),
        ]
    );
}

#[test]
fn python_functions_replace_the_interpreter_and_its_callers() {
    let check = |user: &[u64], python: Vec<u64>| {
        let mut profile = Profile::new(100);
        let sample = Stack { kernel: vec![5], python, ..stack(ThreadState::OnCpu, 1, 0, user) };
        profile.stack(sample, &mut EchoSymbolizer);
        take(&mut profile, 0).remove(0).1
    };
    assert_eq!(check(&[150, 20], vec![1, 2]), "[t] main;p2;p1;[k] 5");
    assert_eq!(check(&[10, 150, 20], vec![1, 2]), "[t] main;p2;p1;u7.1.10;[k] 5");
    assert_eq!(check(&[10, 13, 20], vec![1]), "[t] main;p1;u7.1.10;[k] 5");
    assert!(check(&[150], vec![1; PYTHON_FRAMES]).starts_with("[t] main;[...];p1;"));
}

#[test]
fn a_wait_counts_for_as_long_as_it_lasts_over_all_periods() {
    let mut profile = Profile::new(99);
    profile.stack(stack(ThreadState::OffCpu, 1, 1_000_000, &[10]), &mut EchoSymbolizer);
    profile
        .stack(Stack { weight: 4.0, ..stack(ThreadState::OffCpu, 2, 2_000_000, &[20]) }, &mut EchoSymbolizer);
    // This thread has exited without a record reporting it.
    profile.stack(stack(ThreadState::OffCpu, 99, 1_000_000, &[30]), &mut EchoSymbolizer);
    profile.wake(2, 3_000_000);
    profile.wake(3, 3_000_000);
    let waiting = |folded: &str, value| (ThreadState::OffCpu, format!("[t] main;{folded}"), value);
    assert_eq!(take(&mut profile, 5_000_000), [waiting("u7.1.10", 4_000), waiting("u7.1.20", 4_000)]);
    assert_eq!(take(&mut profile, 6_000_000), [waiting("u7.1.10", 1_000)]);
    profile.wake(1, 8_000_000);
    assert_eq!(take(&mut profile, 9_000_000), [waiting("u7.1.10", 2_000)]);
    profile.stack(stack(ThreadState::OffCpu, 1, 9_000_000, &[10]), &mut EchoSymbolizer);
    profile.clear_waits();
    assert_eq!(take(&mut profile, 10_000_000), []);
}

#[test]
fn stacks_of_a_period_are_bounded_and_the_excess_is_counted() {
    let mut profile = Profile::new(99);
    for address in 0..STACKS_MAX as u64 + 5 {
        profile.stack(stack(ThreadState::OnCpu, 1, 0, &[address + 1]), &mut EchoSymbolizer);
    }
    assert_eq!((take(&mut profile, 0).len(), profile.take_excess()), (STACKS_MAX, 5));
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &[1]), &mut EchoSymbolizer);
    assert_eq!(take(&mut profile, 0).len(), 1);
}

#[test]
fn long_stack_drops_outermost_frames() {
    struct Long;
    impl Symbolizer for Long {
        fn user(&mut self, _: u32, _: u64, address: u64, _: bool) -> Arc<str> {
            format!("{address:0>500}").into()
        }
        fn kernel(&mut self, _: u64, _: bool) -> Arc<str> {
            "k".into()
        }
    }
    let mut profile = Profile::new(99);
    let user: Vec<u64> = (1..=127).collect();
    profile.stack(stack(ThreadState::OnCpu, 1, 0, &user), &mut Long);
    let rows = take(&mut profile, 0);
    let folded = &rows[0].1;
    assert!(folded.len() <= FOLDED_MAX && folded.starts_with("[t] main;[...];0"), "{}", folded.len());
    assert!(folded.ends_with(&format!("{:0>500};{:0>500}", 2, 1)));
}

#[test]
fn off_cpu_rate_drops_within_a_second_and_recovers() {
    let all = u32::MAX;
    assert_eq!(off_cpu_rate(all, 100, 1_000), all);
    let fewer = off_cpu_rate(all, 10_000, 1_000);
    assert_eq!(fewer, all / 10);
    assert_eq!(off_cpu_rate(fewer, 900, 1_000), fewer);
    assert_eq!(off_cpu_rate(fewer, 10, 1_000), fewer * 2);
    assert!(off_cpu_rate(1, u64::MAX, 1) > 0);
}
