//! Writes a file in two passes: [`Planner`] measures it, and [`Writer`] writes it. The file consists of both meta
//! pages, an empty freelist, the pages of all buckets in the order in which they fill, and last the root bucket's top
//! page.
//!
//! The first pass may reserve pages for a bucket instead of reading its rows. Reserved pages that stay unused are
//! zeros. The meta pages then name no freelist, as etcd's do, so bbolt treats all pages that no tree uses as free.

use std::{collections::BTreeMap, io::Write, ops::Range};

use crate::{
    Error,
    error::format_key,
    format::{
        BUCKET_FLAG, BUCKET_HEADER_BYTES, BucketHeader, ELEMENT_BYTES, FREELIST_PAGE, LEAF_PAGE,
        MAX_BUCKETS, MAX_KEY_BYTES, MAX_ROW_BYTES, MAX_VALUE_BYTES, META_PAGE, META_PAGES, Meta,
        NO_FREELIST, PAGE_BYTES, PAGE_HEADER_BYTES, PageHeader,
    },
    tree::{MAX_SHORT_KEY_BYTES, PageBuilder, Pages, Pass, Tree, max_pages, overrun_error},
};

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The first pass: finds how long the file will be and where its root lies.
///
/// Give it the same buckets and rows as [`Writer`], in the same order. It uses only their lengths; the writer checks
/// their order. It holds one page's elements in memory for each level of the tree.
pub struct Planner {
    layout: Layout<PlanningPass>,
}

impl Planner {
    /// Starts the plan of an empty file.
    pub fn new() -> Self {
        Self {
            layout: Layout::new(PlanningPass, ReservationEnds::new()),
        }
    }

    /// Begins a bucket. A name that is too short or long, or one bucket too many, is refused.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.layout.bucket(name.len())
    }

    /// Reserves pages for a whole bucket without seeing its rows. The rows take at most `row_bytes`, counting 16 bytes
    /// for each row besides its key and value. No key is longer than `key_len`, which is at most 1000. With keys as
    /// short as etcd's revisions, the bucket takes 3 to 5 % more than `row_bytes`.
    pub fn reserve_bucket(
        &mut self,
        name: &[u8],
        row_bytes: u64,
        key_len: usize,
    ) -> Result<(), Error> {
        check_range("a key's length", key_len, 1, MAX_SHORT_KEY_BYTES)?;
        let layout = &mut self.layout;
        layout.bucket(name.len())?;
        let end = layout.pages.next_page_id() + max_pages(row_bytes, key_len);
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
        let root_page = layout.close()?;
        let root = layout.pages.emit(&root_page)?;
        Ok(Plan {
            root,
            high_water: layout.pages.next_page_id(),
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

/// The layout that the first pass computed, which the meta pages need before any row is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    root: u64,
    high_water: u64,
    totals: Totals,
    reserved: ReservationEnds,
}

/// Maps the number of each reserved bucket, counted from 1, to the first page after its reservation.
type ReservationEnds = BTreeMap<usize, u64>;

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
    layout: Layout<WritingPass<W>>,
    plan: Plan,
    /// The previous key in the current bucket, to check the order.
    last_key: Option<Vec<u8>>,
    last_bucket: Option<Vec<u8>>,
    failed: bool,
}

impl<W: Write> Writer<W> {
    /// Writes the meta pages and the freelist.
    pub fn new(plan: Plan, mut sink: W) -> Result<Self, Error> {
        let mut first_pages = Vec::with_capacity((META_PAGES as usize + 1) * PAGE_BYTES);
        put_meta_and_freelist(&plan, &mut first_pages);
        sink.write_all(&first_pages)
            .map_err(Error::io("write the meta pages"))?;
        let stream = WritingPass {
            sink,
            header_buffer: Vec::new(),
            page_limit: plan.root,
        };
        Ok(Self {
            layout: Layout::new(stream, plan.reserved.clone()),
            plan,
            last_key: None,
            last_bucket: None,
            failed: false,
        })
    }

    /// Begins a bucket. Its name must sort after that of the previous bucket.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.unless_failed(|writer| {
            check_and_record_order(&mut writer.last_bucket, name, "bucket")?;
            writer.last_key = None;
            writer.layout.bucket(name)
        })
    }

    /// Adds a row to the bucket. Its key must sort after that of the previous row.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.unless_failed(|writer| {
            check_and_record_order(&mut writer.last_key, key, "key")?;
            writer.layout.row(key, value)
        })
    }

    /// Writes the remaining pages, flushes the sink and returns it. Fails before the last page is written if the rows
    /// differ from the planned ones in number or in any length.
    pub fn finish(mut self) -> Result<W, Error> {
        if self.failed {
            return Err(Error::Failed);
        }

        let root_page = self.layout.close()?;
        let pages = &mut self.layout.pages;
        let end = pages.next_page_id() + root_page.page_count();
        if self.layout.totals != self.plan.totals
            || pages.next_page_id() != self.plan.root
            || end != self.plan.high_water
        {
            let found = self.layout.totals;
            let planned = self.plan.totals;
            let counts_match = found.buckets == planned.buckets && found.rows == planned.rows;
            return Err(Error::PlanDiffers(format!(
                "{} buckets and {} rows came, {} and {} were planned{}",
                found.buckets,
                found.rows,
                planned.buckets,
                planned.rows,
                if counts_match {
                    ", with other lengths"
                } else {
                    ""
                }
            )));
        }

        // Everything matches the plan, so raise the page limit to admit the root page, which completes the file.
        pages.pass.page_limit = end;
        pages.emit(&root_page)?;
        let mut sink = self.layout.pages.pass.sink;
        sink.flush().map_err(Error::io("flush the file"))?;
        Ok(sink)
    }

    /// Runs `call` unless an earlier call has failed, and remembers whether this one fails.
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
fn check_and_record_order(
    last: &mut Option<Vec<u8>>,
    next: &[u8],
    what: &str,
) -> Result<(), Error> {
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

/// Appends both meta pages and an empty freelist to `out`. As in a new bbolt file, the meta pages differ only in their
/// transaction ID. bbolt reads the second one, and its next commit overwrites the first.
fn put_meta_and_freelist(plan: &Plan, out: &mut Vec<u8>) {
    let freelist = META_PAGES;
    for id in 0..META_PAGES {
        let meta = Meta {
            page_bytes: PAGE_BYTES as u32,
            root_bucket: BucketHeader {
                root: plan.root,
                sequence: 0,
            },
            // Unused reserved pages are not listed. Without a freelist, bbolt finds them by itself.
            freelist: if plan.reserved.is_empty() {
                freelist
            } else {
                NO_FREELIST
            },
            high_water: plan.high_water,
            transaction: id,
        };
        put_header(id, META_PAGE, out);
        meta.encode(out);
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
    header.encode(out);
}

/// Lays out buckets and rows as pages, for both the [`Planner`] and the [`Writer`].
struct Layout<P> {
    pages: Pages<P>,
    /// The root bucket, with one row for each completed bucket.
    root: Tree,
    bucket: Option<Bucket>,
    /// The totals of all buckets and rows, except for the rows of reserved buckets.
    totals: Totals,
    reserved: ReservationEnds,
}

/// The bucket that is being filled.
struct Bucket {
    /// The length of the name. The planning pass leaves `name` empty.
    name_len: usize,
    name: Vec<u8>,
    tree: Tree,
}

impl<P: Pass> Layout<P> {
    fn new(pass: P, reserved: ReservationEnds) -> Self {
        Self {
            pages: Pages::new(pass),
            root: Tree::new(),
            bucket: None,
            totals: Totals::new(),
            reserved,
        }
    }

    fn bucket(&mut self, name: P::Data<'_>) -> Result<(), Error> {
        let name_len = P::data_len(name);
        check_range("a bucket's name", name_len, 1, MAX_KEY_BYTES)?;
        check_range(
            "the number of buckets",
            self.totals.buckets + 1,
            0,
            MAX_BUCKETS,
        )?;
        self.end_bucket()?;
        self.totals.count_bucket(name_len);
        let mut bucket = Bucket {
            name_len,
            name: Vec::new(),
            tree: Tree::new(),
        };
        P::append_data(name, &mut bucket.name);
        self.bucket = Some(bucket);
        Ok(())
    }

    fn row(&mut self, key: P::Data<'_>, value: P::Data<'_>) -> Result<(), Error> {
        let key_len = P::data_len(key);
        let value_len = P::data_len(value);
        check_range("a key's length", key_len, 1, MAX_KEY_BYTES)?;
        check_range("a value's length", value_len, 0, MAX_VALUE_BYTES)?;
        let row_bytes = ELEMENT_BYTES + key_len + value_len;
        check_range("a row's length", row_bytes, 0, MAX_ROW_BYTES)?;
        let Some(bucket) = &mut self.bucket else {
            return Err(Error::Refused("a row comes before any bucket".to_owned()));
        };
        // The bucket count is the current bucket's number. The planner never saw the rows of a reserved bucket.
        if !self.reserved.contains_key(&self.totals.buckets) {
            self.totals.count_row(key_len, value_len);
        }
        let no_flags = 0;
        bucket.tree.row(&mut self.pages, no_flags, key, value)
    }

    /// Completes the current bucket and adds it to the root bucket. An empty bucket that is not reserved gets no page:
    /// it is stored inline, as an empty leaf in its row's value.
    fn end_bucket(&mut self) -> Result<(), Error> {
        let Some(bucket) = self.bucket.take() else {
            return Ok(());
        };
        let mut value = Vec::with_capacity(BUCKET_HEADER_BYTES + PAGE_HEADER_BYTES);
        let reservation_end = self.reserved.get(&self.totals.buckets).copied();
        if bucket.tree.is_empty() && reservation_end.is_none() {
            let inline = BucketHeader {
                root: 0,
                sequence: 0,
            };
            inline.encode(&mut value);
            put_header(0, LEAF_PAGE, &mut value);
        } else {
            let root_page = bucket.tree.close(&mut self.pages)?;
            let root = self.pages.emit(&root_page)?;
            BucketHeader { root, sequence: 0 }.encode(&mut value);
        }
        if let Some(end) = reservation_end {
            self.pages.skip_to(end)?;
        }
        let name = P::slice_data(&bucket.name, 0..bucket.name_len);
        let value = P::slice_data(&value, 0..value.len());
        self.root.row(&mut self.pages, BUCKET_FLAG, name, value)
    }

    /// Emits all remaining pages except the top page of the root bucket, which it returns.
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

/// Counts of the buckets and rows, and a hash of all their lengths in order. Both passes must get the same totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Totals {
    buckets: usize,
    rows: u64,
    lengths_hash: u64,
}

impl Totals {
    fn new() -> Self {
        Self {
            buckets: 0,
            rows: 0,
            // The initial value and the multiplier are those of FNV-1a.
            lengths_hash: 0xcbf2_9ce4_8422_2325,
        }
    }

    fn count_bucket(&mut self, name_len: usize) {
        self.buckets += 1;
        // No real length has this value, so it marks the start of a bucket in the hash.
        self.hash_length(u64::MAX);
        self.hash_length(name_len as u64);
    }

    fn count_row(&mut self, key_len: usize, value_len: usize) {
        self.rows += 1;
        self.hash_length(key_len as u64);
        self.hash_length(value_len as u64);
    }

    fn hash_length(&mut self, length: u64) {
        let mixed = (self.lengths_hash ^ length).wrapping_mul(0x0000_0100_0000_01b3);
        // A multiplication only spreads bits upwards, so fold the high half back into the low half.
        self.lengths_hash = mixed ^ (mixed >> 32);
    }
}

/// The planning pass, which sees only lengths and writes nothing.
struct PlanningPass;

impl Pass for PlanningPass {
    type Data<'a> = usize;

    fn data_len(data: usize) -> usize {
        data
    }

    fn append_data(_: usize, _: &mut Vec<u8>) {}

    fn slice_data(_: &[u8], range: Range<usize>) -> usize {
        range.len()
    }

    fn write_page(&mut self, _: u64, _: &PageBuilder) -> Result<(), Error> {
        Ok(())
    }

    fn write_unused_pages(&mut self, _: u64) -> Result<(), Error> {
        Ok(())
    }
}

/// The writing pass, which streams pages to the sink.
struct WritingPass<W> {
    sink: W,
    /// The header and the elements of the page that is being written.
    header_buffer: Vec<u8>,
    /// No page may reach beyond this page number. It is the planned root page until `finish` raises it to write the
    /// root.
    page_limit: u64,
}

impl<W: Write> Pass for WritingPass<W> {
    type Data<'a> = &'a [u8];

    fn data_len(data: &[u8]) -> usize {
        data.len()
    }

    fn append_data(data: &[u8], payload: &mut Vec<u8>) {
        payload.extend_from_slice(data);
    }

    fn slice_data(payload: &[u8], range: Range<usize>) -> &[u8] {
        &payload[range]
    }

    fn write_page(&mut self, id: u64, builder: &PageBuilder) -> Result<(), Error> {
        if id + builder.page_count() > self.page_limit {
            return Err(overrun_error(self.page_limit));
        }
        self.header_buffer.clear();
        builder.encode_header_and_elements(id, &mut self.header_buffer);
        [
            &self.header_buffer,
            builder.payload(),
            &ZEROS[..builder.padding()],
        ]
        .into_iter()
        .try_for_each(|part| self.sink.write_all(part))
        .map_err(Error::io("write a page"))
    }

    fn write_unused_pages(&mut self, count: u64) -> Result<(), Error> {
        (0..count)
            .try_for_each(|_| self.sink.write_all(&ZEROS))
            .map_err(Error::io("write a free page"))
    }
}
