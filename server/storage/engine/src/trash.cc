// The one setting of trash.rs that RocksDB's C interface lacks: the bytes that are freed at once.

#include <rocksdb/c.h>
#include <rocksdb/env.h>
#include <rocksdb/sst_file_manager.h>

// RocksDB defines this handle in db/c.cc, and the two must be equal.
struct rocksdb_sst_file_manager_t {
  std::shared_ptr<rocksdb::SstFileManager> rep;
};

extern "C" void cairn_limit_deletions(rocksdb_options_t* options, int64_t bytes_per_second,
                                      uint64_t piece_bytes, double max_share) noexcept {
  rocksdb_sst_file_manager_t manager;
  manager.rep.reset(rocksdb::NewSstFileManager(
      rocksdb::Env::Default(), /*info_log=*/nullptr, /*trash_dir=*/"", bytes_per_second,
      /*delete_existing_trash=*/true, /*status=*/nullptr, max_share, piece_bytes));
  rocksdb_options_set_sst_file_manager(options, &manager);
}
