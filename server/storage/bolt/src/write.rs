//! The two passes. The file consists of both meta pages, an empty freelist, the pages of all buckets in the order in
//! which they fill, and last the root of the tree of buckets.
//!
//! The first pass may reserve pages for a bucket instead of reading its rows. Those that the rows leave are zeros. Such
//! a file names no freelist, like etcd's own: bbolt then takes all pages that no tree uses as free.

use std::{collections::BTreeMap, io::Write, ops::Range};

use crate::{
    Error,
    error::format_key,
    format::{
        BUCKET, BUCKET_HEADER, BucketHeader, ELEMENT, FREELIST_PAGE, HEADER, LEAF_PAGE,
        MAX_BUCKETS, MAX_KEY_BYTES, MAX_ROW_BYTES, MAX_VALUE_BYTES, META_PAGE, META_PAGES, Meta,
        NO_FREELIST, PAGE_BYTES, PageHeader,
    },
    tree::{MAX_SHORT_KEY_BYTES, PageBuilder, Pages, Pass, Tree, max_pages, overrun},
};

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The first pass: finds how long the file will be and where its root lies.
///
/// Takes the buckets and rows that [`Writer`] will get, in that order, and looks only at lengths;
/// that they are in order is checked there. Holds one page's elements for each level of the tree.
pub struct Planner {
    layout: Layout<Lengths>,
}

impl Planner {
    /// Of an empty file.
    pub fn new() -> Self {
        Self {
            layout: Layout::new(Lengths, Reserved::new()),
        }
    }

    /// Begins a bucket. A name that is too short or long, or one bucket too many, is refused.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.layout.bucket(name.len())
    }

    /// Adds a whole bucket without its rows. They take at most `row_bytes`, with 16 bytes for each row besides its key and
    /// value. Their keys have at most `key_bytes`, which is at most 1000. The bucket takes 3 to 5 % more than that, if
    /// keys are as short as etcd's revisions.
    pub fn reserve_bucket(
        &mut self,
        name: &[u8],
        row_bytes: u64,
        key_bytes: usize,
    ) -> Result<(), Error> {
        check_range("a key's length", key_bytes, 1, MAX_SHORT_KEY_BYTES)?;
        let layout = &mut self.layout;
        layout.bucket(name.len())?;
        let end = layout.pages.next() + max_pages(row_bytes, key_bytes);
        layout.reserved.insert(layout.totals.buckets, end);
        layout.end_bucket()
    }

    /// Adds a row to the bucket. A key or value that is too short or long is refused.
    pub fn row(&mut self, key: &[u8], value_len: usize) -> Result<(), Error> {
        self.layout.row(key.len(), value_len)
    }

    /// The plan for these rows.
    pub fn finish(self) -> Result<Plan, Error> {
        let mut layout = self.layout;
        let top = layout.close()?;
        let root = layout.pages.emit(&top)?;
        Ok(Plan {
            root,
            high_water: layout.pages.next(),
            totals: layout.totals,
            reserved: layout.reserved,
        })
    }
}

impl Default for Planner {
    fn default() -> Self {
        Self::new()
    }
}

/// What the first pass found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    root: u64,
    high_water: u64,
    totals: Totals,
    reserved: Reserved,
}

/// For each reserved bucket, by its number from 1, the first page behind it.
type Reserved = BTreeMap<usize, u64>;

impl Plan {
    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        self.high_water * PAGE_BYTES as u64
    }
}

/// The second pass: writes the file to `sink`, front to back, in small writes. Holds one page for each level of
/// the tree, and a leaf: up to 132 KiB and the longest row.
///
/// After an error the file is of no use, and all further calls fail.
pub struct Writer<W> {
    layout: Layout<Stream<W>>,
    plan: Plan,
    /// Key of the bucket's last row, to see the order.
    last: Option<Vec<u8>>,
    last_bucket: Option<Vec<u8>>,
    failed: bool,
}

impl<W: Write> Writer<W> {
    /// Writes the meta pages and the freelist.
    pub fn new(plan: Plan, mut sink: W) -> Result<Self, Error> {
        let mut front = Vec::with_capacity((META_PAGES as usize + 1) * PAGE_BYTES);
        put_meta_and_freelist(&plan, &mut front);
        sink.write_all(&front)
            .map_err(Error::io("write the meta pages"))?;
        let stream = Stream {
            sink,
            head: Vec::new(),
            end: plan.root,
        };
        Ok(Self {
            layout: Layout::new(stream, plan.reserved.clone()),
            plan,
            last: None,
            last_bucket: None,
            failed: false,
        })
    }

    /// Begins a bucket. Its name must sort after that of the previous bucket.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.unless_failed(|writer| {
            check_order(&mut writer.last_bucket, name, "bucket")?;
            writer.last = None;
            writer.layout.bucket(name)
        })
    }

    /// Adds a row to the bucket. Its key must sort after that of the previous row.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.unless_failed(|writer| {
            check_order(&mut writer.last, key, "key")?;
            writer.layout.row(key, value)
        })
    }

    /// Writes what is left, flushes the sink and returns it. Refuses, before the last page is
    /// written, when the rows that were planned differ in number or in any length.
    pub fn finish(mut self) -> Result<W, Error> {
        if self.failed {
            return Err(Error::Failed);
        }

        let top = self.layout.close()?;
        let pages = &mut self.layout.pages;
        let end = pages.next() + top.pages();
        if self.layout.totals != self.plan.totals
            || pages.next() != self.plan.root
            || end != self.plan.high_water
        {
            let found = self.layout.totals;
            let planned = self.plan.totals;
            return Err(Error::PlanDiffers(format!(
                "{} buckets and {} rows came, {} and {} were planned{}",
                found.buckets,
                found.rows,
                planned.buckets,
                planned.rows,
                if (found.buckets, found.rows) == (planned.buckets, planned.rows) {
                    ", with other lengths"
                } else {
                    ""
                }
            )));
        }

        pages.pass.end = end;
        pages.emit(&top)?;
        let mut sink = self.layout.pages.pass.sink;
        sink.flush().map_err(Error::io("flush the file"))?;
        Ok(sink)
    }

    fn unless_failed(
        &mut self,
        call: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.failed {
            return Err(Error::Failed);
        }
        let result = call(self);
        self.failed = result.is_err();
        result
    }
}

/// Rejects `next` unless it sorts after `last`, and stores it as the new `last`.
fn check_order(last: &mut Option<Vec<u8>>, next: &[u8], what: &str) -> Result<(), Error> {
    match last {
        Some(last) if last.as_slice() < next => {
            last.clear();
            last.extend_from_slice(next);
        }
        Some(last) => {
            let how = if last == next {
                "comes twice".to_owned()
            } else {
                format!("comes behind {}", format_key(last))
            };
            return Err(Error::Refused(format!(
                "the {what} {} {how}",
                format_key(next)
            )));
        }
        None => *last = Some(next.to_vec()),
    }
    Ok(())
}

/// Meta pages and freelist. The two meta pages differ in transaction ID alone, as in a file that
/// bbolt has just made: it takes the second, and overwrites the first.
fn put_meta_and_freelist(plan: &Plan, out: &mut Vec<u8>) {
    let freelist = META_PAGES;
    for id in 0..META_PAGES {
        let meta = Meta {
            page_bytes: PAGE_BYTES as u32,
            root: BucketHeader {
                root: plan.root,
                sequence: 0,
            },
            freelist: if plan.reserved.is_empty() {
                freelist
            } else {
                NO_FREELIST
            },
            high_water: plan.high_water,
            transaction: id,
        };
        put_header(id, META_PAGE, out);
        meta.put(out);
        out.resize((id as usize + 1) * PAGE_BYTES, 0);
    }
    put_header(freelist, FREELIST_PAGE, out);
    out.resize((freelist as usize + 1) * PAGE_BYTES, 0);
}

fn put_header(id: u64, kind: u16, out: &mut Vec<u8>) {
    let header = PageHeader {
        id,
        kind,
        count: 0,
        overflow: 0,
    };
    header.put(out);
}

/// What both passes do with buckets and rows.
struct Layout<P> {
    pages: Pages<P>,
    /// The buckets that are complete.
    root: Tree,
    bucket: Option<Bucket>,
    /// Of all rows but those of reserved buckets.
    totals: Totals,
    reserved: Reserved,
}

/// The bucket that is being filled.
struct Bucket {
    name_bytes: usize,
    name: Vec<u8>,
    tree: Tree,
}

impl<P: Pass> Layout<P> {
    fn new(pass: P, reserved: Reserved) -> Self {
        Self {
            pages: Pages::new(pass),
            root: Tree::new(),
            bucket: None,
            totals: Totals::new(),
            reserved,
        }
    }

    fn bucket(&mut self, name: P::Data<'_>) -> Result<(), Error> {
        let name_bytes = P::bytes(name);
        check_range("a bucket's name", name_bytes, 1, MAX_KEY_BYTES)?;
        check_range(
            "the number of buckets",
            self.totals.buckets + 1,
            0,
            MAX_BUCKETS,
        )?;
        self.end_bucket()?;
        self.totals.bucket(name_bytes);
        let mut bucket = Bucket {
            name_bytes,
            name: Vec::new(),
            tree: Tree::new(),
        };
        P::append_data(name, &mut bucket.name);
        self.bucket = Some(bucket);
        Ok(())
    }

    fn row(&mut self, key: P::Data<'_>, value: P::Data<'_>) -> Result<(), Error> {
        let key_bytes = P::bytes(key);
        let value_bytes = P::bytes(value);
        check_range("a key's length", key_bytes, 1, MAX_KEY_BYTES)?;
        check_range("a value's length", value_bytes, 0, MAX_VALUE_BYTES)?;
        let row_bytes = ELEMENT + key_bytes + value_bytes;
        check_range("a row's length", row_bytes, 0, MAX_ROW_BYTES)?;
        let Some(bucket) = &mut self.bucket else {
            return Err(Error::Refused("a row comes before any bucket".to_owned()));
        };
        if !self.reserved.contains_key(&self.totals.buckets) {
            self.totals.row(key_bytes, value_bytes);
        }
        bucket.tree.row(&mut self.pages, 0, key, value)
    }

    /// Completes the bucket and names it in the root. One without rows gets no page, unless it is reserved: an empty
    /// leaf lies in its value.
    fn end_bucket(&mut self) -> Result<(), Error> {
        let Some(bucket) = self.bucket.take() else {
            return Ok(());
        };
        let mut value = Vec::with_capacity(BUCKET_HEADER + HEADER);
        let reserved = self.reserved.get(&self.totals.buckets).copied();
        if bucket.tree.is_empty() && reserved.is_none() {
            let inline = BucketHeader {
                root: 0,
                sequence: 0,
            };
            inline.put(&mut value);
            put_header(0, LEAF_PAGE, &mut value);
        } else {
            let top = bucket.tree.close(&mut self.pages)?;
            let root = self.pages.emit(&top)?;
            BucketHeader { root, sequence: 0 }.put(&mut value);
        }
        if let Some(end) = reserved {
            self.pages.skip_to(end)?;
        }
        let name = P::read_data(&bucket.name, 0..bucket.name_bytes);
        let value = P::read_data(&value, 0..value.len());
        self.root.row(&mut self.pages, BUCKET, name, value)
    }

    /// Completes everything but the root page of the root, which it returns.
    fn close(&mut self) -> Result<PageBuilder, Error> {
        self.end_bucket()?;
        let root = std::mem::replace(&mut self.root, Tree::new());
        root.close(&mut self.pages)
    }
}

fn check_range(what: &str, found: usize, min: usize, max: usize) -> Result<(), Error> {
    if (min..=max).contains(&found) {
        Ok(())
    } else {
        Err(Error::Refused(format!(
            "{what} is {found}, but must be {min} to {max}"
        )))
    }
}

/// What was added: counts, and a hash of all lengths in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Totals {
    buckets: usize,
    rows: u64,
    lengths: u64,
}

impl Totals {
    fn new() -> Self {
        Self {
            buckets: 0,
            rows: 0,
            lengths: 0xcbf2_9ce4_8422_2325,
        }
    }

    fn bucket(&mut self, name: usize) {
        self.buckets += 1;
        self.length(u64::MAX);
        self.length(name as u64);
    }

    fn row(&mut self, key: usize, value: usize) {
        self.rows += 1;
        self.length(key as u64);
        self.length(value as u64);
    }

    fn length(&mut self, length: u64) {
        let mixed = (self.lengths ^ length).wrapping_mul(0x0000_0100_0000_01b3);
        // The multiplication only carries upwards; lengths differ in their low bits.
        self.lengths = mixed ^ (mixed >> 32);
    }
}

/// The first pass.
struct Lengths;

impl Pass for Lengths {
    type Data<'a> = usize;

    fn bytes(data: usize) -> usize {
        data
    }

    fn append_data(_: usize, _: &mut Vec<u8>) {}

    fn read_data(_: &[u8], range: Range<usize>) -> usize {
        range.len()
    }

    fn page(&mut self, _: u64, _: &PageBuilder) -> Result<(), Error> {
        Ok(())
    }

    fn free_pages(&mut self, _: u64) -> Result<(), Error> {
        Ok(())
    }
}

/// The second pass.
struct Stream<W> {
    sink: W,
    /// The header and the elements of the page that is being written.
    head: Vec<u8>,
    /// No page may reach beyond this one. It is the root's page, and only for the root itself the high-water mark.
    end: u64,
}

impl<W: Write> Pass for Stream<W> {
    type Data<'a> = &'a [u8];

    fn bytes(data: &[u8]) -> usize {
        data.len()
    }

    fn append_data(data: &[u8], payload: &mut Vec<u8>) {
        payload.extend_from_slice(data);
    }

    fn read_data(payload: &[u8], range: Range<usize>) -> &[u8] {
        &payload[range]
    }

    fn page(&mut self, id: u64, builder: &PageBuilder) -> Result<(), Error> {
        if id + builder.pages() > self.end {
            return Err(overrun(self.end));
        }
        self.head.clear();
        builder.put_head(id, &mut self.head);
        [&self.head, builder.payload(), &ZEROS[..builder.padding()]]
            .into_iter()
            .try_for_each(|part| self.sink.write_all(part))
            .map_err(Error::io("write a page"))
    }

    fn free_pages(&mut self, count: u64) -> Result<(), Error> {
        (0..count)
            .try_for_each(|_| self.sink.write_all(&ZEROS))
            .map_err(Error::io("write a free page"))
    }
}
