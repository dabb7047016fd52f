//! The used subset of pprof's `profile.proto`, and a builder for it.

use std::{
    collections::HashMap,
    io::Write,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use flate2::{Compression, write::GzEncoder};
use messages::{Function, Label, Line, Location, Profile, Sample, ValueType};
use pprof::Symbol;
use prost::Message;

/// The messages of `profile.proto`. Names and other texts are stored as `i64` indexes into `Profile::string_table`.
mod messages {
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Profile {
        #[prost(message, repeated, tag = "1")]
        pub sample_type: Vec<ValueType>,
        #[prost(message, repeated, tag = "2")]
        pub sample: Vec<Sample>,
        #[prost(message, repeated, tag = "4")]
        pub location: Vec<Location>,
        #[prost(message, repeated, tag = "5")]
        pub function: Vec<Function>,
        #[prost(string, repeated, tag = "6")]
        pub string_table: Vec<String>,
        #[prost(int64, tag = "7")]
        pub drop_frames: i64,
        #[prost(int64, tag = "9")]
        pub time_nanos: i64,
        #[prost(int64, tag = "10")]
        pub duration_nanos: i64,
        #[prost(message, optional, tag = "11")]
        pub period_type: Option<ValueType>,
        #[prost(int64, tag = "12")]
        pub period: i64,
        #[prost(int64, tag = "14")]
        pub default_sample_type: i64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct ValueType {
        /// What is measured, such as "cpu". Like `unit`, it is an index into the profile's string table.
        #[prost(int64, tag = "1")]
        pub kind: i64,
        #[prost(int64, tag = "2")]
        pub unit: i64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Sample {
        /// The call stack, the innermost function first.
        #[prost(uint64, repeated, tag = "1")]
        pub location_id: Vec<u64>,
        #[prost(int64, repeated, tag = "2")]
        pub value: Vec<i64>,
        #[prost(message, repeated, tag = "3")]
        pub label: Vec<Label>,
    }

    /// Both fields are indexes into the profile's string table.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Label {
        #[prost(int64, tag = "1")]
        pub key: i64,
        #[prost(int64, tag = "2")]
        pub text: i64,
    }

    /// A place in the code. It has several lines if functions were inlined there.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Location {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(message, repeated, tag = "4")]
        pub line: Vec<Line>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Line {
        #[prost(uint64, tag = "1")]
        pub function_id: u64,
        #[prost(int64, tag = "2")]
        pub line: i64,
    }

    /// The `i64` fields are indexes into the profile's string table.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Function {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(int64, tag = "2")]
        pub name: i64,
        #[prost(int64, tag = "3")]
        pub system_name: i64,
        #[prost(int64, tag = "4")]
        pub filename: i64,
    }
}

/// What a value measures and its unit, such as `("cpu", "nanoseconds")`.
pub(super) type KindAndUnit = (&'static str, &'static str);

/// Builds a profile, and deduplicates strings, functions and locations.
pub(super) struct Builder {
    profile: Profile,
    string_indexes: HashMap<String, i64>,
    function_ids: HashMap<String, u64>,
    /// The key is the (function ID, line number) of each line of the location.
    location_ids: HashMap<Vec<(u64, u32)>, u64>,
}

impl Builder {
    /// Starts a profile whose samples have one value for each of `types`. `period` is the distance between two samples,
    /// measured in `period_type`.
    pub fn new(
        types: &[KindAndUnit],
        period_type: KindAndUnit,
        period: i64,
        began: SystemTime,
    ) -> Self {
        let mut builder = Self {
            profile: Profile::default(),
            string_indexes: HashMap::new(),
            function_ids: HashMap::new(),
            location_ids: HashMap::new(),
        };
        // The format requires an empty first string.
        builder.intern("");
        builder.profile.sample_type = types.iter().map(|unit| builder.value_type(*unit)).collect();
        builder.profile.period_type = Some(builder.value_type(period_type));
        builder.profile.period = period;
        let since_epoch = began.duration_since(UNIX_EPOCH).unwrap_or_default();
        builder.profile.time_nanos = i64::try_from(since_epoch.as_nanos()).unwrap_or_default();
        builder
    }

    /// Sets the duration of the profile.
    pub fn set_duration(&mut self, duration: Duration) {
        self.profile.duration_nanos = i64::try_from(duration.as_nanos()).unwrap_or_default();
    }

    /// Sets the sample type that tools show by default.
    pub fn set_default_type(&mut self, name: &str) {
        self.profile.default_sample_type = self.intern(name);
    }

    /// Makes tools drop the functions whose whole name matches this regular expression, and their callees.
    pub fn hide_functions(&mut self, name_pattern: &str) {
        self.profile.drop_frames = self.intern(name_pattern);
    }

    /// Adds a sample: the locations of its stack, leaf first, and one value for each of the profile's sample types.
    pub fn sample(&mut self, stack: Vec<u64>, value: Vec<i64>, label: Option<(&str, &str)>) {
        let label = label.map(|(key, text)| Label {
            key: self.intern(key),
            text: self.intern(text),
        });
        self.profile.sample.push(Sample {
            location_id: stack,
            value,
            label: label.into_iter().collect(),
        });
    }

    /// Returns the ID of a location, and adds it if it is new. `symbols` are its function, followed by the functions
    /// that it was inlined into.
    pub fn add_location(&mut self, symbols: &[&Symbol]) -> u64 {
        let function_and_line = |symbol: &&Symbol| (self.add_function(symbol), symbol.lineno());
        let lines: Vec<(u64, u32)> = symbols.iter().map(function_and_line).collect();
        if let Some(&id) = self.location_ids.get(&lines) {
            return id;
        }
        // The format reserves the ID 0.
        let id = self.location_ids.len() as u64 + 1;
        let line_messages = lines.iter().map(|&(function_id, line)| Line {
            function_id,
            line: i64::from(line),
        });
        self.profile.location.push(Location {
            id,
            line: line_messages.collect(),
        });
        self.location_ids.insert(lines, id);
        id
    }

    /// Encodes the profile with gzip, as pprof expects.
    ///
    /// # Errors
    /// None in practice: it writes to memory.
    pub fn finish(self) -> anyhow::Result<Vec<u8>> {
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        compressed.write_all(&self.profile.encode_to_vec())?;
        Ok(compressed.finish()?)
    }

    fn value_type(&mut self, (kind, unit): KindAndUnit) -> ValueType {
        ValueType {
            kind: self.intern(kind),
            unit: self.intern(unit),
        }
    }

    /// The index of a text in the string table. A new text is added.
    fn intern(&mut self, text: &str) -> i64 {
        if let Some(&index) = self.string_indexes.get(text) {
            return index;
        }
        let index = self.string_indexes.len() as i64;
        self.string_indexes.insert(text.to_owned(), index);
        self.profile.string_table.push(text.to_owned());
        index
    }

    fn add_function(&mut self, symbol: &Symbol) -> u64 {
        let name = symbol.name();
        if let Some(&id) = self.function_ids.get(&name) {
            return id;
        }
        // The format reserves the ID 0.
        let id = self.function_ids.len() as u64 + 1;
        let function = Function {
            id,
            name: self.intern(&name),
            system_name: self.intern(&symbol.sys_name()),
            filename: self.intern(&symbol.filename()),
        };
        self.profile.function.push(function);
        self.function_ids.insert(name, id);
        id
    }
}
