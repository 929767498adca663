//! The choice of sides, without a store. `actors/tests/store/counting.rs` has the cases for whole queries.

use metaflow_schema::tables::sides::ANY_CLIENT_KEY;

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
        agent: side as u32,
        networks: [0; 2],
        amount: 2,
        checksum: id.wrapping_mul(id).wrapping_mul(id + 0x9e37_79b9),
        failures: 0,
        is_for_edges: true,
        is_for_services: true,
        is_answered: true,
        is_relayed: false,
    }
}

/// A request per second for five minutes, except during `gap`.
fn restarting(side: Side, gap: Range<u32>) -> Vec<Observation> {
    (0..300).filter(|second| !gap.contains(second)).map(|second| request(side, second, second + 1)).collect()
}

/// The departures from the server's side, in seconds since the start.
fn departures(observations: &[Observation]) -> Vec<(Range<u32>, bool)> {
    departures_with(observations, Restarts::default())
}

fn departures_with(observations: &[Observation], restarts: Restarts) -> Vec<(Range<u32>, bool)> {
    let mut all = vec![];
    Chooser {
        comparison: COMPARISON,
        range: START..START + 300,
        restarts: &restarts,
        matches: &Matches::default(),
    }
    .choose(observations, &mut all);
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
    let chooser = Chooser {
        comparison: COMPARISON,
        range: START + 60..START + 360,
        restarts: &Restarts::default(),
        matches: &Matches::default(),
    };
    for (side, minutes) in SIDES.into_iter().flat_map(|side| (0..32).map(move |bits| (side, bits))) {
        let seconds = (0..5).filter(|bit| minutes >> bit & 1 == 1).map(|bit| 60 + 74 * bit);
        let observations = Vec::from_iter(seconds.chain([59, 361]).map(|at| request(side, at, at)));
        let (mut expected, mut found) = (vec![], vec![]);
        chooser.choose(&observations, &mut expected);
        let only_side = Some(side);
        let link = Difference { server: 7, client: 5, only_side, minutes, server_key: 7 };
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

/// About 200 requests per second in and around the range, except during `lull`. The client stamps
/// each of them `skew` milliseconds after the server. Gaps are in milliseconds, too.
struct BusyLink {
    skew: u32,
    lull: Range<u32>,
    client_gap: Range<u32>,
    server_gap: Range<u32>,
}

impl BusyLink {
    const STEADY: Self = Self { skew: 50, lull: 0..0, client_gap: 0..0, server_gap: 0..0 };

    fn observations(&self) -> Vec<Observation> {
        let (mut random, mut time, mut all) = (1_u64, 0, vec![]);
        for id in 1.. {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            time += (random >> 40) as u32 % 11;
            if time >= 345_000 {
                break;
            }
            let sides = [(Side::Server, 0, &self.server_gap), (Side::Client, self.skew, &self.client_gap)];
            for (side, skew, gap) in sides {
                let Some(stamp) = (time + skew).checked_sub(38_000) else { continue };
                if !gap.contains(&stamp) && !self.lull.contains(&stamp.saturating_sub(skew)) {
                    all.push(Observation {
                        checksum: (random >> 32) as u32,
                        ..request(side, stamp / 1_000, id)
                    });
                }
            }
        }
        // Like the job, this reads two seconds on either side of the range.
        all.iter_mut().for_each(|it| it.second -= 2);
        all.retain(|it| it.second < START + 302);
        all
    }

    /// As agents report them: with a second to spare.
    fn restarts(&self) -> Restarts {
        let mut restarts = Restarts::default();
        for (side, gap) in [(Side::Client, &self.client_gap), (Side::Server, &self.server_gap)] {
            if !gap.is_empty() {
                restarts.insert(side as u32, START + gap.start / 1_000 - 3..START + gap.end / 1_000 - 1);
            }
        }
        restarts
    }

    /// The requests that count for the service, less those that the side which mostly counts would have had
    /// without gaps.
    fn error(&self, restarts: Restarts) -> i64 {
        let observations = self.observations();
        let departures = departures_with(&observations, restarts);
        let side_at = |second: u32| {
            let has_departed = departures.iter().any(|(seconds, _)| seconds.contains(&(second - START)));
            if has_departed { Side::Client } else { Side::Server }
        };
        let count = |all: &[Observation], side_at: &dyn Fn(u32) -> Side| {
            let within = all.iter().filter(|it| (START..START + 300).contains(&it.second));
            within.filter(|it| it.side == side_at(it.second)).count() as i64
        };
        let whole =
            Self { client_gap: 0..0, server_gap: 0..0, lull: self.lull.clone(), ..*self }.observations();
        count(&observations, &side_at) - count(&whole, &|_| side_at(START))
    }
}

#[test]
fn restarts_on_a_busy_link_change_its_count_only_by_the_requests_in_flight() {
    for (client_gap, server_gap) in [
        (0..0, 100_300..101_300),
        (0..0, 100_300..103_200),
        (0..0, 121_000..123_000),
        (87_500..90_400, 100_300..103_200),
        (113_500..116_400, 100_300..103_200),
        (106_100..109_000, 100_300..103_200),
        (100_300..130_000, 140_000..165_500),
        (100_300..125_000, 140_000..175_500),
    ] {
        let link = BusyLink { client_gap, server_gap, ..BusyLink::STEADY };
        let [unreported, reported] = [Restarts::default(), link.restarts()].map(|it| link.error(it));
        let gaps = (&link.client_gap, &link.server_gap);
        assert!(unreported < -150 && reported.abs() <= 15, "{gaps:?}: {unreported}, {reported}");
    }
}

#[test]
fn a_lull_between_skewed_clocks_is_not_filled() {
    let link = BusyLink { skew: 20_000, lull: 100_000..103_000, ..BusyLink::STEADY };
    assert_eq!(link.error(link.restarts()), 0);
    let link = BusyLink { client_gap: 200_000..201_000, ..link };
    assert_eq!(link.error(link.restarts()), 0);
}

#[test]
fn the_gap_of_a_forwarding_host_is_left_to_the_link_that_leads_to_it() {
    let link = BusyLink { client_gap: 100_300..103_200, ..BusyLink::STEADY };
    let relayed = |it| Observation { is_relayed: true, ..it };
    let observations = Vec::from_iter(link.observations().into_iter().map(relayed));
    assert_eq!(departures_with(&observations, link.restarts()), departures(&observations));
}

#[test]
fn a_restart_of_the_client_does_not_hide_its_timeouts_around_it() {
    let link = BusyLink { client_gap: 100_300..103_200, ..BusyLink::STEADY };
    let abandon = |it: Observation| match it.side {
        Side::Client => Observation { amount: 1, failures: 1, is_answered: false, ..it },
        _ => it,
    };
    let observations = Vec::from_iter(link.observations().into_iter().map(abandon));
    let by_client: usize =
        departures_with(&observations, link.restarts()).iter().map(|(it, _)| it.len()).sum();
    assert!((295..=297).contains(&by_client), "{by_client} of 300 seconds");
}

#[test]
fn a_timeout_that_both_sides_stamp_in_adjacent_seconds_is_no_reason_to_depart() {
    let timeout = |side, second| Observation { failures: 1, amount: 1, ..request(side, second, 999) };
    for (server_second, has_departed) in [(99, false), (101, false), (110, true)] {
        let mut observations = BusyLink::STEADY.observations();
        observations.extend([timeout(Side::Client, 100), timeout(Side::Server, server_second)]);
        assert_eq!(!departures(&observations).is_empty(), has_departed, "{server_second}");
    }
}

#[test]
fn sample_weights_that_arrive_late_are_no_gap() {
    let link = BusyLink { server_gap: 100_300..103_200, ..BusyLink::STEADY };
    let delay = |it: Observation| {
        let is_late = it.side == Side::Server && it.second == START + 106;
        Observation { second: it.second + u32::from(is_late), ..it }
    };
    let observations = Vec::from_iter(link.observations().into_iter().map(delay));
    let expected = departures_with(&link.observations(), link.restarts());
    assert_eq!(departures_with(&observations, link.restarts()), expected);
}

#[test]
fn abandoned_requests_that_the_server_finishes_after_a_restart_are_no_gap() {
    let link = BusyLink { client_gap: 100_300..103_200, ..BusyLink::STEADY };
    let mut observations = link.observations();
    observations.push(Observation { amount: 2_000, failures: 2_000, ..request(Side::Client, 90, 999) });
    let expected = departures_with(&observations, link.restarts());
    observations.push(Observation { amount: 4_000, ..request(Side::Server, 108, 999) });
    assert_eq!(departures_with(&observations, link.restarts()), expected);
}

#[test]
fn sample_weights_under_another_client_do_not_count_again() {
    let mut observations = BusyLink::STEADY.observations();
    for it in observations.iter_mut().filter(|it| it.side == Side::Server).step_by(200) {
        it.client = ANY_CLIENT_KEY;
    }
    let mut all = vec![];
    Chooser {
        comparison: COMPARISON,
        range: START..START + 300,
        restarts: &Restarts::default(),
        matches: &Matches::default(),
    }
    .choose(&observations, &mut all);
    assert!(all.is_empty(), "{all:?}");
}

#[test]
fn servers_with_one_address_are_compared_apart_if_their_networks_are_known() {
    for (of_client, of_server, expected) in [
        ([3, 0], [4, 0], 1),
        ([0, 3], [5, 4], 1),
        ([3, 1], [3, 2], 0),
        ([0, 0], [4, 4], 0),
        ([0, 3], [4, 3], 0),
    ] {
        let at_client = Observation { networks: of_client, ..request(Side::Client, 10, 1) };
        let at_server = Observation { networks: of_server, client: 6, ..request(Side::Server, 10, 2) };
        assert_eq!(departures(&[at_client, at_server]).len(), expected, "{of_client:?} {of_server:?}");
    }
}
