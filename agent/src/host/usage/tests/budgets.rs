//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

#[test]
fn five_hundred_processes_take_less_than_three_thousandths_of_a_cpu() {
    let mut children: Vec<_> =
        (0..500).map(|_| std::process::Command::new("sleep").arg("60").spawn().unwrap()).collect();
    let mut scan = scan(&[]);
    scan.processes
        .extend(children.iter().filter_map(|it| Some((it.id(), crate::host::inventory::process(it.id())?))));
    let mut usage = Usage::default();
    (0..=AGE_SCANS_MIN).for_each(|_| usage.observe(&scan, &[]));
    // The first sample reads the threads of all processes.
    let cpu = || crate::runtime::limiter::cpu_time(std::process::id()).unwrap();
    let before = cpu();
    let batch = sample(&mut usage, 0);
    let used = cpu() - before;
    children.iter_mut().for_each(|child| drop(child.kill().and_then(|()| child.wait())));
    assert_eq!(values(&batch, "process_count").iter().sum::<f64>(), 500.0);
    assert!(used.as_secs_f64() < 0.003 * 30.0, "{used:?} per sample");
}
