//! One level of the key tree. It seeks past each folder, so its cost follows the rows and not the keys below them.

use anyhow::Result;
use bytes::Bytes;
use proto::{etcdserverpb::RangeRequest, keys, keys::next_key, mvccpb::KeyValue};

use crate::{Span, State, store::PageTooLarge};

/// The number of keys that are read at once. Few, because the first may already lead into a large folder.
const PAGE_KEYS: i64 = 64;

/// The rows directly below a prefix, in the order of their names.
#[derive(Clone, Debug, PartialEq)]
pub struct Level {
    /// The rows.
    pub rows: Vec<Row>,
    /// Whether more rows follow.
    pub has_more: bool,
}

/// A folder or a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Row {
    /// The keys with a common prefix that ends with a slash.
    Folder {
        /// The prefix.
        prefix: Bytes,
        /// The number of keys, at any depth.
        keys: u64,
    },
    /// A key. Its value is left out.
    Key {
        /// The key, with its revisions and its lease.
        kv: KeyValue,
        /// The length of its value.
        value_bytes: usize,
    },
}

impl Row {
    /// The whole prefix or key.
    pub fn name(&self) -> &Bytes {
        match self {
            Self::Folder { prefix, .. } => prefix,
            Self::Key { kv, .. } => &kv.key,
        }
    }
}

impl Level {
    /// Reads up to `limit` rows below `prefix`. `after` is the name of the last row of the previous page.
    ///
    /// # Errors
    /// The store fails.
    pub async fn read(
        state: &State,
        prefix: &Bytes,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Self> {
        let whole = state.request(&Span::Prefix(prefix.clone()));
        let folder_of = |key: &[u8]| {
            keys::folders(key, prefix.len())
                .next()
                .map(Bytes::copy_from_slice)
        };
        // The first key behind a row. A folder ends with a slash, so it has an end.
        let behind = |name: &[u8]| match folder_of(name) {
            Some(folder) => keys::range_end(&folder).into(),
            None => next_key(name),
        };
        let mut start = after.map(behind).unwrap_or_default().max(whole.key.clone());
        let mut rows = Vec::new();

        while rows.len() <= limit {
            let request = RangeRequest {
                key: start.clone(),
                limit: PAGE_KEYS,
                ..whole.clone()
            };
            let page = match state.store.range(request.clone()).await {
                Err(error) if error.is::<PageTooLarge>() => {
                    state
                        .store
                        .range(RangeRequest {
                            limit: 1,
                            ..request
                        })
                        .await?
                }
                page => page?,
            };

            let mut kvs = page.kvs.into_iter().peekable();
            while let Some(kv) = kvs.next() {
                start = behind(&kv.key);
                let Some(folder) = folder_of(&kv.key) else {
                    rows.push(Row::Key {
                        value_bytes: kv.value.len(),
                        kv: KeyValue {
                            key: Bytes::copy_from_slice(&kv.key),
                            value: Bytes::new(),
                            ..kv
                        },
                    });
                    continue;
                };
                let rest = std::iter::from_fn(|| kvs.next_if(|kv| kv.key.starts_with(&folder)));
                let mut keys = 1 + rest.count() as u64;
                // The folder may continue behind the page.
                if kvs.peek().is_none() && page.more {
                    keys = state.count(&Span::Prefix(folder.clone())).await?;
                }
                rows.push(Row::Folder {
                    prefix: folder,
                    keys,
                });
            }
            if !page.more {
                break;
            }
        }

        let has_more = rows.len() > limit;
        rows.truncate(limit);
        Ok(Self { rows, has_more })
    }
}
