//! Verifies that the dictionary is consistent between a partition's replicas, and between a node and
//! ClickHouse.
//!
//! * The replicas of each partition compare digests. Nodes with the same entries use the same ID for a tag
//!   value (D2).
//! * Each entry is compared with its row in ClickHouse. An ID must have exactly one value (D1), and
//!   ClickHouse must have every value that rows may reference (D3).
//! * The IDs in stored rows are looked up in the stored dictionary (D3).
//!
//! This reads the whole dictionary and loads ClickHouse for a while, so it only runs on request.

use std::collections::{BTreeMap, HashMap};

use metaflow_actors::metadata::dictionary::{Dictionary, Digest, NodeId};
use metaflow_actors::metadata::placement::{PARTITIONS, PartitionId};
use metaflow_actors::store::{Store, regions::across_whole_region};
use metaflow_api::dictionary::{
    Comparison, Findings, NodeVerification, StoreVerification, Verification, VerifyParams,
};
use metaflow_schema::{
    Role, TABLES, Table,
    enums::Kind,
    tables::{DICTIONARY, Partition},
};

use super::{
    InspectError, InspectResult, Inspector, Topic,
    dictionary::{blocking, from_hex},
    gather, responded, unresponsive_nodes,
};
use crate::cluster::placement::PlacementSnapshot;

/// Number of entries compared per step, a few megabytes in total.
const PAGE_ENTRIES: usize = 20_000;
/// Default number of hours of rows whose IDs are checked.
const HOURS_DEFAULT: u32 = 1;
const HOURS_MAX: u32 = 24 * 30;

/// Each partition's entry count and hash.
type Digests = Vec<(u32, u64)>;

pub(super) fn digests(dictionary: &Dictionary) -> Digests {
    PartitionId::all()
        .map(|partition| {
            let Digest { entries, hash } = dictionary.digest(partition);
            (entries, hash)
        })
        .collect()
}

/// Stored entries: each ID's alphabetically first and last value, which should be equal.
type StoredEntries = HashMap<(u8, u32), (String, String)>;

/// Compares a range of entries with the same range in ClickHouse.
fn compare_page(
    compared: &mut Comparison,
    entries: &[(metaflow_actors::metadata::dictionary::Entry, bool)],
    mut stored: StoredEntries,
) {
    for (entry, is_stored) in entries {
        compared.entries += 1;
        let key = (entry.kind as u8, entry.id);
        let shown = || format!("{} {}", entry.kind.name(), entry.id);
        match stored.remove(&key) {
            Some((first, last)) if first != last => {
                compared.ambiguous_ids.add(|| format!("{}: {first:?} and {last:?} in ClickHouse", shown()));
            }
            Some((first, _)) if first != entry.name => {
                compared
                    .ambiguous_ids
                    .add(|| format!("{}: {:?} here, {first:?} in ClickHouse", shown(), entry.name));
            }
            Some(_) => {}
            None if *is_stored => compared.missing.add(|| format!("{}: {:?}", shown(), entry.name)),
            None => compared.pending += 1,
        }
    }
    for ((kind, id), (first, last)) in stored {
        compared.unknown_locally += 1;
        if first != last {
            compared
                .ambiguous_ids
                .add(|| format!("kind {kind}, ID {id}: {first:?} and {last:?} in ClickHouse"));
        }
    }
}

/// Compares this node's dictionary with ClickHouse, and checks the IDs in recent rows.
pub(super) async fn store(
    dictionary: &Dictionary,
    store: &Store,
    params: &VerifyParams,
) -> InspectResult<StoreVerification> {
    let hours = params.hours.unwrap_or(HOURS_DEFAULT);
    if !(1..=HOURS_MAX).contains(&hours) {
        return Err(InspectError::Invalid(format!("hours = {hours}: must be 1 to {HOURS_MAX}")));
    }
    let mut compared = Comparison::default();
    let mut after = (0, 0);
    loop {
        let dictionary = dictionary.clone();
        let entries = blocking(move || {
            dictionary.entries_after(after, PAGE_ENTRIES).map_err(|error| error.to_string())
        })
        .await?;
        let upto = match entries.last() {
            Some((entry, _)) if entries.len() == PAGE_ENTRIES => (entry.kind as u8, entry.id),
            _ => (u8::MAX, u32::MAX),
        };
        compare_page(&mut compared, &entries, rows(store, after, upto).await?);
        if upto == (u8::MAX, u32::MAX) {
            break;
        }
        after = upto;
    }
    let unresolved = unresolved(store, hours).await?;
    let is_consistent =
        compared.ambiguous_ids.count == 0 && compared.missing.count == 0 && unresolved.count == 0;
    Ok(StoreVerification {
        is_consistent: is_consistent && dictionary.conflicts() == 0,
        conflicts: dictionary.conflicts(),
        compared,
        hours,
        unresolved,
    })
}

/// The stored entries after `after` and up to `upto`, ordered by kind and ID.
async fn rows(store: &Store, after: (u8, u32), upto: (u8, u32)) -> Result<StoredEntries, InspectError> {
    let mut stored = StoredEntries::new();
    let mut after = (u64::from(after.0), u64::from(after.1));
    loop {
        let sql = format!(
            "SELECT kind, id, hex(min(name)), hex(max(name)) FROM {}.`{}` WHERE (kind, id) > ({}, {}) AND \
             (kind, id) <= ({}, {}) \
             GROUP BY kind, id ORDER BY kind, id LIMIT {PAGE_ENTRIES}",
            DICTIONARY.database, DICTIONARY.name, after.0, after.1, upto.0, upto.1
        );
        let rows = read_region(store, &sql).await?;
        for row in &rows {
            let parsed = match row.as_slice() {
                [kind, id, first, last] => kind.parse().ok().zip(id.parse().ok()).zip(
                    // Skip IDs that no node of this release could have allocated.
                    from_hex(first).zip(from_hex(last)),
                ),
                _ => None,
            };
            let Some(((kind, id), names)) = parsed else { continue };
            stored.insert((kind, id), names);
        }
        let last = rows.last().and_then(|row| Some((row.first()?.parse().ok()?, row.get(1)?.parse().ok()?)));
        match last {
            Some(last) if rows.len() == PAGE_ENTRIES => after = last,
            _ => return Ok(stored),
        }
    }
}

async fn read_region(store: &Store, sql: &str) -> Result<Vec<Vec<String>>, InspectError> {
    let rows = async { store.rows(&across_whole_region(store, sql)?).await };
    rows.await.map_err(|error| InspectError::Unavailable(error.to_string()))
}

/// IDs in recent rows that are missing from the stored dictionary.
async fn unresolved(store: &Store, hours: u32) -> Result<Findings, InspectError> {
    let mut found = Findings::default();
    for table in TABLES.iter().filter(|table| table.partition != Partition::None) {
        let Some(sql) = unresolved_sql(table, hours) else { continue };
        let rows = read_region(store, &sql).await?;
        for row in rows {
            let kind = row.first().and_then(|kind| kind.parse().ok()).and_then(Kind::from_number);
            let kind = kind.map_or("?", Kind::name);
            let id = row.get(1).map_or("?", String::as_str);
            found.add(|| format!("{}.{}: {kind} {id}", table.database, table.name));
        }
    }
    Ok(found)
}

/// A query for the IDs in all dictionary-encoded columns that the dictionary does not contain. It reads the
/// table once, because a subquery for each of fifty columns takes ClickHouse seconds to plan.
fn unresolved_sql(table: &Table, hours: u32) -> Option<String> {
    let seconds = u64::from(hours) * 3600;
    let lists: Vec<String> = table
        .columns()
        .iter()
        .filter_map(|column| match column.role {
            Role::Dictionary(kind) => {
                Some(format!("arrayMap(id -> ({}, id), groupUniqArray(`{}`))", kind as u8, column.name))
            }
            _ => None,
        })
        .collect();
    let (database, dictionary) = (DICTIONARY.database, DICTIONARY.name);
    (!lists.is_empty()).then(|| {
        format!(
            "SELECT DISTINCT pair.1 AS kind, pair.2 AS id FROM (SELECT arrayJoin(arrayConcat({})) AS pair \
             FROM {}.`{}` WHERE time > now() - {seconds}) WHERE id != 0 AND (kind, id) NOT IN \
             (SELECT kind, id FROM {database}.`{dictionary}`) ORDER BY kind, id LIMIT 1000",
            lists.join(", "),
            table.database,
            table.name
        )
    })
}

/// Compares all nodes with each other and with ClickHouse.
pub(crate) async fn verify(inspector: &Inspector, params: VerifyParams) -> InspectResult<Verification> {
    let digests = gather::<Digests>(inspector, &Topic::DictionaryDigests, None).await?;
    let stores = gather::<StoreVerification>(inspector, &Topic::DictionaryStore(params), None).await?;
    let placement = inspector.cluster.peers.require()?.placement();
    let known = responded(&digests).map(|(node_id, _, digests)| (node_id, digests.clone())).collect();
    let differing = differing(&placement, &known, |node| inspector.cluster.node_name(node));
    let nodes: Vec<_> = responded(&stores)
        .map(|(node_id, name, store)| NodeVerification { node_id, name, store: store.clone() })
        .collect();
    let is_consistent = differing.count == 0 && nodes.iter().all(|node| node.store.is_consistent);
    let mut silent = unresponsive_nodes(&digests);
    silent.extend(
        unresponsive_nodes(&stores).into_iter().filter(|node| !silent.contains(node)).collect::<Vec<_>>(),
    );
    Ok(Verification {
        is_consistent: is_consistent && silent.is_empty(),
        partitions: PARTITIONS,
        differing,
        nodes,
        unresponsive: silent,
    })
}

/// Partitions whose replicas have different entries. This is normal for a second or two while new values are
/// being allocated.
fn differing(
    snapshot: &PlacementSnapshot,
    known: &BTreeMap<u16, Digests>,
    name: impl Fn(NodeId) -> String,
) -> Findings {
    let mut findings = Findings::default();
    let Some(placement) = snapshot.placement() else { return findings };
    for (region, partition) in
        placement.regions().flat_map(|region| PartitionId::all().map(move |id| (region, id)))
    {
        let replicas: Vec<(NodeId, &(u32, u64))> = placement
            .owners(region, partition)
            .iter()
            .filter_map(|node| Some((node, known.get(&node.get())?.get(partition.index())?)))
            .collect();
        if replicas.windows(2).any(|pair| pair[0].1 != pair[1].1) {
            findings.add(|| {
                let each = replicas.iter().map(|(node, digest)| format!("{} {}", name(*node), digest.0));
                format!("partition {}: entries {}", partition.get(), each.collect::<Vec<_>>().join(", "))
            });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use metaflow_actors::metadata::dictionary::Entry;
    use metaflow_schema::tables::L7_FLOW_LOG;

    use super::*;

    fn entry(id: u32, name: &str) -> Entry {
        Entry { kind: Kind::Process, id, name: name.to_owned() }
    }

    #[test]
    fn mismatches_with_clickhouse_are_classified() {
        let kind = Kind::Process as u8;
        let entries =
            [(entry(1, "a"), true), (entry(2, "b"), true), (entry(3, "c"), true), (entry(4, "d"), false)];
        let stored = [
            ((kind, 1), ("a".to_owned(), "a".to_owned())),
            ((kind, 2), ("x".to_owned(), "x".to_owned())),
            ((kind, 9), ("p".to_owned(), "q".to_owned())),
        ];
        let mut compared = Comparison::default();
        compare_page(&mut compared, &entries, stored.into());
        assert_eq!((compared.entries, compared.pending, compared.unknown_locally), (4, 1, 1));
        assert_eq!(compared.missing.examples, ["process 3: \"c\""]);
        assert_eq!(compared.ambiguous_ids.count, 2);
        assert!(compared.ambiguous_ids.examples[0].contains("\"b\" here, \"x\" in ClickHouse"));
    }

    #[test]
    fn diverging_replicas_are_reported() {
        let address = |port| std::net::SocketAddr::from(([127, 0, 0, 1], port));
        let id = |number| NodeId::new(number).unwrap();
        let placement = PlacementSnapshot::of(&[(id(1), address(1)), (id(2), address(2))]);
        let same = vec![(3, 0xab); PARTITIONS.into()];
        let mut other = same.clone();
        other[7] = (4, 0xcd);
        let name = |node: NodeId| format!("n{}", node.get());
        let alike = [(1, same.clone()), (2, same.clone())].into();
        assert_eq!(differing(&placement, &alike, name).count, 0);
        let found = differing(&placement, &[(1, same), (2, other)].into(), name);
        assert_eq!(found.count, 1);
        assert!(found.examples[0].starts_with("partition 7: entries ") && found.examples[0].contains("n2 4"));
    }

    #[test]
    fn the_ids_of_every_tag_are_looked_up() {
        let sql = unresolved_sql(&L7_FLOW_LOG, 2).unwrap();
        assert!(sql.contains("`process_id_0`") && sql.contains("`process_id_1`"), "{sql}");
        assert!(sql.contains("now() - 7200") && sql.contains("NOT IN"), "{sql}");
    }
}
