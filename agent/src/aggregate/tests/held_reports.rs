//! Tests of reports that have waited for their process.

use super::*;

#[test]
fn a_flow_is_active_once_per_minute_although_its_first_report_is_late() {
    // `BEGIN` is 20 seconds into a minute.
    let of_second = |second| report(flow(1, 1, 80), second, 100, CloseType::ForcedReport);
    let seconds = vec![of_second(40), FlowReport { is_new: true, ..of_second(39) }, of_second(41)];
    let mut emitter = Emitter::new(Config::default());
    emitter.accept(&mut Input { seconds, ..Input::default() }, BEGIN, &UnknownHost);
    emitter.finish(BEGIN);
    assert_eq!(totals(&emitter.take())["network_map.1m"].2, 2);
}
