//! CPU and heap profiles in the format of Go's `pprof` tools.

pub mod cpu;
mod format;
pub mod heap;
