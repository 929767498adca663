//! The choice of sides, without a store. `actors/tests/store/counting.rs` has the cases for whole queries.

use super::*;

const START: u32 = 60_000;
const COMPARISON: Comparison = Comparison { bucket_seconds: 1, tolerance: 1.001 };

/// One request, which its ID identifies on both sides.
fn request(side: Side, second: u32, id: u32) -> Observation {
    Observation {
        server: 7,
        client: 5,
        second: START + second,
        side,
        amount: 2,
        checksum: id.wrapping_mul(id).wrapping_mul(id + 0x9e37_79b9),
        failures: 0,
        is_for_edges: true,
        is_for_services: true,
        is_answered: true,
        is_sampled: false,
        is_relayed: false,
    }
}

/// A request per second for five minutes, except during `gap`.
fn restarting(side: Side, gap: Range<u32>) -> Vec<Observation> {
    (0..300).filter(|second| !gap.contains(second)).map(|second| request(side, second, second + 1)).collect()
}

/// The departures from the server's side, in seconds since the start.
fn departures(observations: &[Observation]) -> Vec<(Range<u32>, bool)> {
    let mut all = vec![];
    Chooser { comparison: COMPARISON, range: START..START + 300 }.choose(observations, &mut all);
    all.retain(|it| it.preferred == Side::Server);
    all.iter().map(|it| (it.seconds.start - START..it.seconds.end - START, it.is_idle)).collect()
}

#[test]
fn gaps_of_both_sides_in_one_minute_are_filled_separately() {
    let both = [restarting(Side::Client, 65..72), restarting(Side::Server, 78..83)].concat();
    assert_eq!(departures(&both), [(78..83, false)]);
}

#[test]
fn gaps_that_a_slow_request_could_bridge_are_not_separated() {
    let both = [restarting(Side::Client, 65..72), restarting(Side::Server, 75..80)].concat();
    assert_eq!(departures(&both), []);
}

#[test]
fn a_link_with_one_side_departs_for_whole_minutes() {
    let rare = [request(Side::Client, 10, 1), request(Side::Client, 130, 2)];
    assert_eq!(departures(&rare), [(0..60, false), (120..180, false)]);
}

#[test]
fn the_minutes_of_a_link_with_one_side_give_the_same_departures_as_its_observations() {
    let chooser = Chooser { comparison: COMPARISON, range: START + 60..START + 360 };
    for (side, minutes) in SIDES.into_iter().flat_map(|side| (0..32).map(move |bits| (side, bits))) {
        let seconds = (0..5).filter(|bit| minutes >> bit & 1 == 1).map(|bit| 60 + 74 * bit);
        let observations = Vec::from_iter(seconds.chain([59, 361]).map(|at| request(side, at, at)));
        let (mut expected, mut found) = (vec![], vec![]);
        chooser.choose(&observations, &mut expected);
        let (only_side, agrees, is_two_sided) = (Some(side), false, false);
        let link =
            Difference { server: 7, client: 5, only_side, minutes, server_key: 7, agrees, is_two_sided };
        chooser.choose_only_side(&link, side, &mut found);
        found.sort_by_key(|it| it.preferred);
        assert_eq!(found, expected, "{link:?}");
    }
}

#[test]
fn clock_skew_alone_is_no_reason_to_depart() {
    // The client's clock is two seconds ahead, and a burst falls on the start of the range.
    let mut both = vec![Observation { second: START - 1, amount: 200, ..request(Side::Server, 0, 999) }];
    both.push(Observation { amount: 200, ..request(Side::Client, 1, 999) });
    both.extend(
        (0..299).flat_map(|at| [request(Side::Server, at, at + 1), request(Side::Client, at + 2, at + 1)]),
    );
    assert_eq!(departures(&both), []);
}

#[test]
fn the_client_still_counts_after_its_timeouts_while_the_link_is_idle() {
    let timeout = Observation { failures: 1, amount: 1, is_answered: false, ..request(Side::Client, 10, 1) };
    assert_eq!(departures(&[timeout]), [(0..60, false), (240..300, true)]);
}
