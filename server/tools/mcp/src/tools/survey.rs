//! `ls`, `du`, `history` and `diff`, which only read. They never show the values of Kubernetes Secrets.

use std::sync::atomic::AtomicU64;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use inspect::{
    Change, Differences, Level, Newest, Part, Point, Query, Row, Source, Span, State,
    text::{escape, shorten},
    value::{self, Secrets},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{Access, Tool, default_limit};
use crate::{
    call::Call,
    entry::json_bytes,
    error::{Code, Error, Result, check_range},
    layout::{KeyRange, Space},
    limits::{MAX_ANSWER_BYTES, PAGE_SIZE_RANGE},
    server::Shared,
};

const DU_DEPTH: usize = 4;
const DU_PREFIXES: usize = 30;
const MAX_PATCH_CHARS: usize = 2000;

/// A space, or all keys of the store.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Scope {
    #[default]
    Keys,
    Claims,
    Services,
    Jobs,
    Store,
}

/// The keys that a call looks at.
struct Selection {
    span: Span,
    /// Callers see only the part of a key after this many bytes.
    hidden_prefix_len: usize,
}

impl Selection {
    fn new(call: &Call, scope: Scope, key: Option<&str>, prefix: &str) -> Result<Self> {
        if key.is_some() && !prefix.is_empty() {
            return Err(Error::invalid("give key or prefix, not both"));
        }
        let in_space = |space| match key {
            Some(key) => call.key(space, "key", key),
            None => call.key_range(space, prefix),
        };
        let range = match scope {
            Scope::Keys => in_space(Space::Keys)?,
            Scope::Claims => in_space(Space::Claims)?,
            Scope::Services => in_space(Space::Services)?,
            Scope::Jobs => in_space(Space::Jobs)?,
            Scope::Store if call.shared.allow_inspect => {
                let start = Bytes::from(key.unwrap_or(prefix).to_owned());
                let end = key.map_or_else(|| proto::keys::range_end(&start), |_| Vec::new());
                // A role that covers all keys begins with the smallest one.
                let checked = KeyRange {
                    start: start.clone().max("\0".into()),
                    end: end.into(),
                    hidden_prefix_len: 0,
                };
                KeyRange {
                    start,
                    ..call.permit(checked)?
                }
            }
            Scope::Store => {
                let advice = "Use another space, or ask the administrator to start cairn mcp with --allow-inspect.";
                return Err(Error::new(
                    Code::PermissionDenied,
                    "the space \"store\" is disabled",
                    advice,
                ));
            }
        };
        Ok(Self {
            span: if key.is_some() {
                Span::Key(range.start)
            } else {
                Span::Prefix(range.start)
            },
            hidden_prefix_len: range.hidden_prefix_len,
        })
    }

    fn name(&self, key: &[u8]) -> String {
        String::from_utf8_lossy(&key[self.hidden_prefix_len..]).into_owned()
    }

    async fn state(&self, call: &Call, revision: Option<i64>) -> Result<State> {
        Ok(State::at(call.cluster(), &self.span, revision).await?)
    }
}

/// Keeps the first items that fit into an answer. Returns whether it has dropped any.
fn fit_answer(items: &mut Vec<impl Serialize>) -> bool {
    let mut bytes = 0;
    let fitting = items.iter().take_while(|item| {
        bytes += json_bytes(item);
        bytes <= MAX_ANSWER_BYTES
    });
    let fitting = fitting.count().max(1);
    let has_dropped = fitting < items.len();
    items.truncate(fitting);
    has_dropped
}

fn page_size(limit: i64) -> Result<usize> {
    Ok(check_range("limit", limit, PAGE_SIZE_RANGE)? as usize)
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Ls {
    /// The folder, such as "config/"; by default the top level.
    #[serde(default)]
    prefix: String,
    /// Where to look. "store" is all keys of the store, if the administrator allows it.
    #[serde(default)]
    space: Scope,
    /// Continue after the row with this name.
    after: Option<String>,
    /// Maximum number of rows.
    #[serde(default = "default_limit")]
    #[schemars(range(min = *PAGE_SIZE_RANGE.start(), max = *PAGE_SIZE_RANGE.end()))]
    limit: i64,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Listed {
    rows: Vec<ListedRow>,
    /// If true, call again with the last name as after.
    more: bool,
    store_revision: i64,
}

#[derive(Serialize, JsonSchema)]
struct ListedRow {
    name: String,
    /// For a folder, the number of keys in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    /// For a key, the size of its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<usize>,
}

impl Tool for Ls {
    const NAME: &'static str = "ls";
    const TITLE: &'static str = "List a folder";
    const DESCRIPTION: &'static str = "Get one level of the key tree, without values: its keys, \
        and its folders with the number of keys in each. A folder ends with a slash.";
    const ACCESS: Access = Access::Reads;

    type Answer = Listed;

    async fn run(self, call: &Call) -> Result<Listed> {
        let selection = Selection::new(call, self.space, None, &self.prefix)?;
        let (prefix, state) = (selection.span.name(), selection.state(call, None).await?);
        let after = self
            .after
            .map(|name| [&prefix[..selection.hidden_prefix_len], name.as_bytes()].concat());
        let level = Level::read(&state, prefix, after.as_deref(), page_size(self.limit)?).await?;

        let to_row = |row: &Row| {
            let (keys, bytes) = match row {
                Row::Folder { keys, .. } => (Some(*keys), None),
                Row::Key { value_bytes, .. } => (None, Some(*value_bytes)),
            };
            let name = selection.name(row.name());
            ListedRow { name, keys, bytes }
        };
        let mut rows = level.rows.iter().map(to_row).collect();
        Ok(Listed {
            more: fit_answer(&mut rows) || level.has_more,
            rows,
            store_revision: state.revision,
        })
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Du {
    /// Measure only keys that begin with this.
    #[serde(default)]
    prefix: String,
    /// Where to look. "store" is all keys of the store, if the administrator allows it.
    #[serde(default)]
    space: Scope,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Measured {
    /// The whole prefix first, then its largest prefixes. Each is followed by those that it contains.
    prefixes: Vec<MeasuredPrefix>,
    largest_keys: Vec<ListedRow>,
    /// Why history_bytes is 0 everywhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    history_problem: Option<String>,
    store_revision: i64,
}

#[derive(Serialize, JsonSchema)]
struct MeasuredPrefix {
    name: String,
    /// The exact bytes, if they are no text. Then name has escapes.
    #[serde(skip_serializing_if = "Option::is_none")]
    name_base64: Option<String>,
    #[serde(flatten)]
    size: MeasuredSize,
    /// If listed prefixes lie inside of this one: its keys outside of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    rest: Option<MeasuredSize>,
}

#[derive(Serialize, JsonSchema)]
struct MeasuredSize {
    keys: u64,
    /// The names and current values of its keys.
    live_bytes: u64,
    /// The earlier versions, which a compaction would free.
    history_bytes: u64,
}

impl From<inspect::Size> for MeasuredSize {
    fn from(size: inspect::Size) -> Self {
        Self {
            keys: size.keys,
            live_bytes: size.live_bytes,
            history_bytes: size.history_bytes,
        }
    }
}

impl Tool for Du {
    const NAME: &'static str = "du";
    const TITLE: &'static str = "Measure space";
    const DESCRIPTION: &'static str = "Find what fills the store: keys and bytes by prefix, and the largest keys. \
        It reads all keys of the prefix, which takes seconds for a million.";
    const ACCESS: Access = Access::Reads;

    type Answer = Measured;

    fn permits<'a>(&self, shared: &'a Shared) -> &'a Semaphore {
        &shared.scan_permits
    }

    async fn run(self, call: &Call) -> Result<Measured> {
        let selection = Selection::new(call, self.space, None, &self.prefix)?;
        let (prefix, state) = (selection.span.name(), selection.state(call, None).await?);
        let progress = AtomicU64::new(0);
        let measure = async { Ok(inspect::Space::measure(&state, prefix, &progress).await?) };
        let space = call.interruptible(measure).await?;

        let to_prefix = |(_, part): (usize, &Part)| {
            let name = &part.prefix[selection.hidden_prefix_len..];
            let text = str::from_utf8(name).ok();
            MeasuredPrefix {
                name: text.map_or_else(|| escape(name), str::to_owned),
                name_base64: text.is_none().then(|| BASE64_STANDARD.encode(name)),
                size: part.size.into(),
                rest: (!part.parts.is_empty()).then(|| part.rest().into()),
            }
        };
        let to_row = |large: &inspect::LargeKey| ListedRow {
            name: selection.name(&large.key),
            keys: None,
            bytes: Some(large.bytes as usize - large.key.len()),
        };
        let whole = space.divide(prefix, DU_DEPTH, DU_PREFIXES);
        let mut prefixes = whole.flatten().into_iter().map(to_prefix).collect();
        let mut largest_keys = space.largest_keys.iter().map(to_row).collect();
        fit_answer(&mut prefixes);
        fit_answer(&mut largest_keys);
        Ok(Measured {
            prefixes,
            largest_keys,
            history_problem: space.history_problem,
            store_revision: state.revision,
        })
    }
}

#[derive(Serialize, JsonSchema)]
struct ChangedKey {
    key: String,
    /// "created", "changed" or "deleted".
    change: String,
    /// In a history, the revision of the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
    /// The changed lines of the value, as in a unified diff. A long one is cut.
    patch: String,
}

fn to_patch(call: &Call, key: &[u8], values: [Option<&[u8]>; 2]) -> String {
    // Records have the secret lease IDs of handles.
    if call.layout().is_record(key) {
        return "(hidden)".to_owned();
    }
    shorten(
        &value::patch(key, values, Secrets::Hidden).join("\n"),
        MAX_PATCH_CHARS,
    )
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct History {
    /// One key. Not together with prefix.
    key: Option<String>,
    /// All keys that begin with this.
    #[serde(default)]
    prefix: String,
    /// Where to look. "store" is all keys of the store, if the administrator allows it.
    #[serde(default)]
    space: Scope,
    /// Only changes after this revision.
    from_revision: Option<i64>,
    /// Only changes up to this revision.
    to_revision: Option<i64>,
    /// Maximum number of changes.
    #[serde(default = "default_limit")]
    #[schemars(range(min = *PAGE_SIZE_RANGE.start(), max = *PAGE_SIZE_RANGE.end()))]
    limit: i64,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Changes {
    /// The newest first.
    changes: Vec<ChangedKey>,
    /// If true, there are older changes: call again with a lower to_revision.
    more: bool,
    /// What is missing here, and why.
    notes: Vec<String>,
}

impl Tool for History {
    const NAME: &'static str = "history";
    const TITLE: &'static str = "Show past changes";
    const DESCRIPTION: &'static str = "Get the newest changes of a key or a prefix, including deletions, \
        back to the store's last compaction.";
    const ACCESS: Access = Access::Reads;

    type Answer = Changes;

    fn permits<'a>(&self, shared: &'a Shared) -> &'a Semaphore {
        &shared.scan_permits
    }

    async fn run(self, call: &Call) -> Result<Changes> {
        let selection = Selection::new(call, self.space, self.key.as_deref(), &self.prefix)?;
        let query = Query {
            span: selection.span.clone(),
            after: self.from_revision.map(Point::Revision),
            up_to: self.to_revision.map_or(Point::Newest, Point::Revision),
        };
        let mut newest = Newest::new(page_size(self.limit)?);
        let mut visit = |change| {
            newest.push(change);
            Ok(())
        };
        let search = async {
            Ok(Source::Store(call.cluster())
                .changes(&query, &mut visit)
                .await?)
        };
        let coverage = call.interruptible(search).await?;

        let describe = |change: &Change| ChangedKey {
            key: selection.name(&change.key),
            change: change.kind.name().to_owned(),
            revision: Some(change.revision),
            patch: to_patch(
                call,
                &change.key,
                [change.before.as_deref(), change.after.as_deref()],
            ),
        };
        let mut changes = newest.changes.iter().rev().map(describe).collect();
        let more = fit_answer(&mut changes) || newest.omitted > 0;

        // The next page begins below a revision, so this one must not end inside one.
        let mut notes = coverage.notes;
        let first_left_out = newest
            .changes
            .iter()
            .nth_back(changes.len())
            .map(|change| change.revision);
        if let Some(split) = first_left_out.or(newest.omitted_revision) {
            match changes.iter().position(|change| change.revision == Some(split)) {
                Some(0) => notes.push(format!("Revision {split} has more changes than fit here. For all of them, call diff with from_revision {} and to_revision {split}.", split - 1)),
                Some(whole) => changes.truncate(whole),
                None => {}
            }
        }
        Ok(Changes {
            changes,
            more,
            notes,
        })
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Diff {
    /// The earlier revision.
    from_revision: i64,
    /// The later revision; by default the newest.
    to_revision: Option<i64>,
    /// One key. Not together with prefix.
    key: Option<String>,
    /// All keys that begin with this.
    #[serde(default)]
    prefix: String,
    /// Where to look. "store" is all keys of the store, if the administrator allows it.
    #[serde(default)]
    space: Scope,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Compared {
    /// In the order of their keys.
    differences: Vec<ChangedKey>,
    /// If true, more keys differ: call again with a narrower prefix.
    more: bool,
    to_revision: i64,
}

impl Tool for Diff {
    const NAME: &'static str = "diff";
    const TITLE: &'static str = "Compare two revisions";
    const DESCRIPTION: &'static str = "Get the keys whose values differ between two revisions.";
    const ACCESS: Access = Access::Reads;

    type Answer = Compared;

    fn permits<'a>(&self, shared: &'a Shared) -> &'a Semaphore {
        &shared.scan_permits
    }

    async fn run(self, call: &Call) -> Result<Compared> {
        let selection = Selection::new(call, self.space, self.key.as_deref(), &self.prefix)?;
        let before = selection.state(call, Some(self.from_revision)).await?;
        let after = selection.state(call, self.to_revision).await?;

        let mut all = Differences::between(&before, &after, &selection.span);
        let mut differences = Vec::new();
        let mut bytes = 0;
        while bytes <= MAX_ANSWER_BYTES
            && let Some(difference) = call.interruptible(async { Ok(all.next().await?) }).await?
        {
            let changed = ChangedKey {
                key: selection.name(&difference.key),
                change: difference.kind().name().to_owned(),
                revision: None,
                patch: to_patch(call, &difference.key, difference.values()),
            };
            bytes += json_bytes(&changed);
            differences.push(changed);
        }
        fit_answer(&mut differences);
        Ok(Compared {
            differences,
            more: bytes > MAX_ANSWER_BYTES,
            to_revision: after.revision,
        })
    }
}
