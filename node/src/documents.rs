//! Dashboards and saved views as replicated settings. No I/O.
//!
//! Settings are last-writer-wins, which would lose one of two edits that different nodes accept. So each node
//! writes revisions under keys of its own, with a version vector that says which others they replace. All
//! revisions that nothing replaces are current, and the next change must name them all.

pub(crate) mod dashboard;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use metaflow_actors::metadata::records::settings::{self, SettingsMap, Write};
use metaflow_api::documents::Revision;
use serde::{Deserialize, Serialize};

/// Node Exporter Full has 230 kB without indentation, and 26 kB as it is stored.
pub(crate) const CONTENT_BYTES_MAX: usize = 2 << 20;
/// Below the limit of a setting.
const STORED_BYTES_MAX: usize = 192 << 10;
/// Of one kind, with their history. Every node has them in memory.
const TOTAL_BYTES_MAX: usize = 32 << 20;
const DOCUMENTS_MAX: usize = 1_000;
/// A deleted document leaves a marker and tombstones, which must not use up the cluster's settings.
const IDS_MAX: usize = 5_000;
const VIEW_NAME_BYTES_MAX: usize = 100;
const VIEW_PAGE_BYTES_MAX: usize = 32;
const VIEW_QUERY_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unknown(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Settings(#[from] settings::Error),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Dashboard,
    View,
}

/// A change to one document.
#[derive(Debug, Clone)]
pub(crate) struct Edit {
    pub(crate) kind: Kind,
    pub(crate) id: String,
    pub(crate) title: String,
    /// `None` deletes the document.
    pub(crate) content: Option<String>,
    pub(crate) replaces: Vec<String>,
}

/// Who makes a change, where and when.
pub(crate) struct Author {
    pub(crate) who: String,
    pub(crate) node_id: u16,
    pub(crate) now: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Empty if the content is unchanged.
    pub(crate) writes: Vec<Write>,
    /// The keys and bodies of revisions that are too old to keep. Their nodes may be reusing the keys.
    pub(crate) retired: Vec<(String, String)>,
    pub(crate) version: String,
}

/// The kept revisions of a document, the latest first.
#[derive(Default)]
pub(crate) struct Document<'a>(Vec<Stored<'a>>);

/// A setting's body is a line with the header, and then the compressed content in Base64.
pub(crate) struct Stored<'a> {
    key: &'a str,
    body: &'a str,
    header: Header,
    /// Empty in the marker of a deletion.
    packed: &'a str,
}

#[derive(Serialize, Deserialize)]
struct Header {
    node_id: u16,
    /// How many revisions by each node this one includes.
    vector: BTreeMap<u16, u64>,
    title: String,
    saved_at: u32,
    saved_by: String,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Dashboard => "dashboard",
            Self::View => "view",
        }
    }

    /// Also the number of keys per node and document, which bounds the tombstones.
    fn revisions_max(self) -> usize {
        match self {
            Self::Dashboard => 5,
            Self::View => 1,
        }
    }
}

impl Edit {
    pub(crate) fn view(
        page: &str,
        name: &str,
        query: Option<String>,
        replaces: Vec<String>,
    ) -> Result<Self, Error> {
        let invalid = |text| Err(Error::Invalid(text));
        let is_segment = page.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
        if !is_segment || !(1..=VIEW_PAGE_BYTES_MAX).contains(&page.len()) {
            return invalid("the page must be the first segment of its path, such as logs".to_owned());
        }
        if name.trim().is_empty() || name.len() > VIEW_NAME_BYTES_MAX || name.contains(char::is_control) {
            return invalid(format!("a view's name must be one line of 1 to {VIEW_NAME_BYTES_MAX} bytes"));
        }
        if query.as_ref().is_some_and(|query| query.len() > VIEW_QUERY_BYTES_MAX) {
            return invalid(format!("the view's query exceeds {VIEW_QUERY_BYTES_MAX} bytes"));
        }
        Ok(Self {
            kind: Kind::View,
            id: format!("{page}/{name}"),
            title: name.to_owned(),
            content: query,
            replaces,
        })
    }
}

impl<'a> Document<'a> {
    /// The revisions that no other replaces, except for deletions: an edit survives a concurrent one.
    pub(crate) fn current(&self) -> impl Iterator<Item = &Stored<'a>> {
        self.0.iter().filter(|stored| !stored.packed.is_empty() && !self.is_replaced(stored))
    }

    pub(crate) fn history(&self) -> impl Iterator<Item = &Stored<'a>> {
        self.0.iter().filter(|stored| !stored.packed.is_empty() && self.is_replaced(stored))
    }

    fn is_replaced(&self, stored: &Stored<'_>) -> bool {
        let includes =
            |other: &Stored<'_>| other.header.vector.get(&stored.header.node_id) >= Some(&stored.count());
        self.0.iter().any(|other| other.key != stored.key && includes(other))
    }
}

impl Stored<'_> {
    pub(crate) fn title(&self) -> &str {
        &self.header.title
    }

    pub(crate) fn revision(&self) -> Revision {
        let Header { node_id, saved_at, saved_by, .. } = &self.header;
        Revision {
            version: format!("{node_id}.{}", self.count()),
            saved_at: *saved_at,
            saved_by: saved_by.clone(),
        }
    }

    pub(crate) fn content(&self) -> Result<String, Error> {
        let damaged =
            |error: &dyn std::fmt::Display| Error::Failed(format!("failed to read {:?}: {error}", self.key));
        let (bytes, mut text) =
            (STANDARD.decode(self.packed).map_err(|error| damaged(&error))?, String::new());
        let mut reader = DeflateDecoder::new(&bytes[..]).take(CONTENT_BYTES_MAX as u64);
        reader.read_to_string(&mut text).map_err(|error| damaged(&error))?;
        Ok(text)
    }

    fn count(&self) -> u64 {
        self.header.vector.get(&self.header.node_id).copied().unwrap_or(0)
    }
}

/// All documents of a kind by ID, including the deleted ones.
pub(crate) fn all(settings: &SettingsMap, kind: Kind) -> BTreeMap<&str, Document<'_>> {
    read(settings, kind, "")
}

/// The title of each document of a kind, by ID.
pub(crate) fn titles(settings: &SettingsMap, kind: Kind) -> BTreeMap<String, String> {
    let titled = |(id, document): (&str, Document<'_>)| {
        Some((id.to_owned(), document.current().next()?.title().to_owned()))
    };
    all(settings, kind).into_iter().filter_map(titled).collect()
}

/// Copies the settings of one document, so that it can be decompressed without blocking writers.
pub(crate) fn copy(settings: &SettingsMap, kind: Kind, id: &str) -> SettingsMap {
    let revisions = one(settings, kind, id).0.into_iter();
    revisions.map(|stored| (stored.key.to_owned(), stored.body.to_owned())).collect()
}

pub(crate) fn one<'a>(settings: &'a SettingsMap, kind: Kind, id: &str) -> Document<'a> {
    read(settings, kind, &format!("{id}\n")).remove(id).unwrap_or_default()
}

/// Skips what cannot be parsed; a newer release may have written it.
fn read<'a>(settings: &'a SettingsMap, kind: Kind, start: &str) -> BTreeMap<&'a str, Document<'a>> {
    let (prefix, mut documents) = (format!("{}/", kind.name()), BTreeMap::<_, Document<'_>>::new());
    for (key, body) in metaflow_alerts::settings::with_prefix(settings, &format!("{prefix}{start}")) {
        if let Some((id, _)) = key[prefix.len()..].split_once('\n')
            && let Some((header, packed)) = body.split_once('\n')
            && let Ok(header) = serde_json::from_str(header)
        {
            documents.entry(id).or_default().0.push(Stored { key, body, header, packed });
        }
    }
    for Document(revisions) in documents.values_mut() {
        let order = |it: &Stored<'_>| (it.header.vector.values().sum::<u64>(), it.header.saved_at);
        revisions.sort_by_key(|stored| std::cmp::Reverse(order(stored)));
    }
    documents
}

/// Compresses the content, which takes too long to do while the settings are locked.
pub(crate) fn pack(edit: &Edit) -> Result<String, Error> {
    let Some(content) = &edit.content else { return Ok(String::new()) };
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    let bytes = encoder.write_all(content.as_bytes()).and_then(|()| encoder.finish());
    let packed = STANDARD.encode(bytes.expect("writing to memory cannot fail"));
    if content.len() > CONTENT_BYTES_MAX || packed.len() > STORED_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the {} has {} KiB, and {} KiB compressed; the limits are {} and {} KiB",
            edit.kind.name(),
            content.len() >> 10,
            packed.len() >> 10,
            CONTENT_BYTES_MAX >> 10,
            STORED_BYTES_MAX >> 10
        )));
    }
    Ok(packed)
}

/// `packed` is the result of [`pack`].
pub(crate) fn plan(
    settings: &SettingsMap,
    edit: &Edit,
    packed: &str,
    author: &Author,
) -> Result<Plan, Error> {
    let (documents, empty) = (all(settings, edit.kind), Document::default());
    let document = documents.get(edit.id.as_str()).unwrap_or(&empty);
    let current: Vec<_> = document.current().collect();
    if let [only] = current[..]
        && only.packed == packed
    {
        return Ok(Plan { version: only.revision().version, ..Plan::default() });
    }
    check_versions(edit, &current)?;

    let mut vector = BTreeMap::<u16, u64>::new();
    for (node_id, count) in document.0.iter().flat_map(|stored| &stored.header.vector) {
        vector.entry(*node_id).and_modify(|known| *known = *count.max(known)).or_insert(*count);
    }
    let Author { who, node_id, now } = author;
    let count = *vector.entry(*node_id).and_modify(|count| *count += 1).or_insert(1);
    let slot = count % edit.kind.revisions_max() as u64;
    let key = format!("{}/{}\n{node_id}\n{slot}", edit.kind.name(), edit.id);
    let header = Header {
        node_id: *node_id,
        vector,
        title: edit.title.clone(),
        saved_at: *now,
        saved_by: who.clone(),
    };
    let body =
        format!("{}\n{packed}", serde_json::to_string(&header).expect("it has only strings and numbers"));

    let kept = if packed.is_empty() { 0 } else { edit.kind.revisions_max() - 1 };
    let others = || document.0.iter().filter(|stored| stored.key != key);
    if !packed.is_empty() {
        let own_bytes = body.len() + others().take(kept).map(|stored| stored.body.len()).sum::<usize>();
        check_limits(&documents, edit, own_bytes)?;
    }
    let retired = others().skip(kept).map(|stored| (stored.key.to_owned(), stored.body.to_owned())).collect();
    Ok(Plan { writes: vec![(key, Some(body))], retired, version: format!("{node_id}.{count}") })
}

fn check_versions(
    Edit { kind, id, content, replaces, .. }: &Edit,
    current: &[&Stored<'_>],
) -> Result<(), Error> {
    let (kind, revisions) = (kind.name(), Vec::from_iter(current.iter().map(|stored| stored.revision())));
    if current.is_empty() && content.is_none() {
        return Err(Error::Unknown(format!("there is no {kind} {id:?}")));
    }
    if BTreeSet::from_iter(revisions.iter().map(|it| &it.version)) == BTreeSet::from_iter(replaces) {
        return Ok(());
    }
    Err(Error::Conflict(match &revisions[..] {
        [] => format!("the {kind} {id:?} has been deleted, or has not reached this node yet"),
        [_] if replaces.is_empty() => format!("the {kind} {id:?} exists already"),
        [Revision { version, saved_by, saved_at: _ }] => {
            format!("the {kind} {id:?} has been changed: {saved_by} saved the version {version}")
        }
        several => format!("the {kind} {id:?} has {} conflicting versions: choose one first", several.len()),
    }))
}

fn check_limits(
    documents: &BTreeMap<&str, Document<'_>>,
    edit: &Edit,
    own_bytes: usize,
) -> Result<(), Error> {
    let others = || documents.iter().filter(|(id, _)| **id != edit.id).map(|(_, document)| document);
    let bytes: usize = others().flat_map(|document| &document.0).map(|stored| stored.body.len()).sum();
    let (kind, is_new) = (edit.kind.name(), edit.replaces.is_empty());
    Err(Error::Invalid(
        if is_new && others().filter(|it| it.current().next().is_some()).count() >= DOCUMENTS_MAX {
            format!("the limit of {DOCUMENTS_MAX} {kind}s has been reached")
        } else if !documents.contains_key(edit.id.as_str()) && documents.len() >= IDS_MAX {
            format!("the cluster has had {IDS_MAX} different {kind}s: reuse the ID of a deleted one")
        } else if bytes + own_bytes > TOTAL_BYTES_MAX {
            format!("the cluster's {kind}s would exceed {} MiB with their history", TOTAL_BYTES_MAX >> 20)
        } else {
            return Ok(());
        },
    ))
}
