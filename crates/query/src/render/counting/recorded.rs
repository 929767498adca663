//! What the rollup job has found out about each minute's spans.
//!
//! Comparing spans with the agents' rows reads the whole fleet's, however few requests a query selects. The
//! job does that anyway, and records the result in the manifest.

use metaflow_schema::tables::rollup::MANIFEST;

use super::{
    Generations, Seconds, minutes, name,
    stand_ins::{StandIns, VALUES_MAX},
    within,
};
use crate::preflight::RESULT_BYTES_MAX;

/// Stands for the kinds of a minute without a record.
const UNKNOWN: &str = "?";

/// The records of some closed minutes, taken together.
pub(crate) struct Recorded<'a> {
    /// The results of [`super::spans::Spans::preflight`] for the table `spans`.
    pub(crate) kinds: Vec<&'a str>,
    /// Those of all tables.
    pub(crate) stand_ins: StandIns,
}

impl<'a> Recorded<'a> {
    /// A preflight for [`Self::parse`], about the minutes of a range.
    pub(crate) fn preflight(range: &Seconds, generations: Generations) -> String {
        let range = minutes(range);
        let records = format!(
            "SELECT span_kinds, stand_ins FROM {} WHERE width = 60 AND {} AND {} AND arraySum(inputs) > 0 \
             GROUP BY span_kinds, stand_ins",
            name(&MANIFEST),
            within(&range),
            generations.condition(60, &range),
        );
        let [services, hosts, targets] = [4, 5, 6].map(|at| {
            let values = format!("splitByChar(',', fields[{at}]), fields[{at}] != ''");
            format!("arrayStringConcat(groupUniqArrayArrayIf({})({values}), ',')", VALUES_MAX + 1)
        });
        let groups = format!(
            "SELECT fields[1] AS role, fields[2] AS kind, fields[3] AS probe, \
             groupUniqArray(if(span_kinds = '', '{UNKNOWN}', span_kinds)) AS kinds, \
             concatWithSeparator(' ', role, kind, probe, {services}, {hosts}, {targets}, max(fields[7]), \
             max(fields[8])) AS line FROM ({records}) \
             ARRAY JOIN arrayMap(x -> splitByChar(' ', x), splitByChar(';', stand_ins)) AS fields \
             GROUP BY role, kind, probe"
        );
        format!(
            "SELECT concat(arrayStringConcat(groupUniqArrayArray(kinds), ','), '|', \
             substring(arrayStringConcat(groupArrayIf(line, role != ''), ';'), 1, {RESULT_BYTES_MAX})) \
             FROM ({groups})"
        )
    }

    /// `None` if a minute with rows has no record, or the result was cut off.
    pub(crate) fn parse(result: &'a str) -> Option<Self> {
        let (kinds, stand_ins) = result.split_once('|')?;
        let (kinds, stand_ins) = (Vec::from_iter(kinds.split_terminator(',')), StandIns::parse(stand_ins));
        (!kinds.contains(&UNKNOWN) && stand_ins.is_known()).then_some(Self { kinds, stand_ins })
    }
}
