// Compiled in place of RocksDB's util/crc32c.cc, which on x86-64 selects SSE 4.2 only at compile time. This file selects it at run
// time, and falls back to RocksDB's implementation.

#include <nmmintrin.h>

#include "util/crc32c.h"

#define Extend SoftwareExtend
#define IsFastCrc32Supported IsFastCrc32CompiledIn
#include "util/crc32c.cc"
#undef Extend
#undef IsFastCrc32Supported

namespace ROCKSDB_NAMESPACE::crc32c {

__attribute__((target("sse4.2"))) static uint32_t HardwareExtend(uint32_t crc, const char* data, size_t size) {
  uint64_t state = ~crc;
  for (; size >= sizeof(uint64_t); data += sizeof(uint64_t), size -= sizeof(uint64_t)) {
    state = _mm_crc32_u64(state, DecodeFixed64(data));
  }
  for (; size > 0; data++, size--) {
    state = _mm_crc32_u8(static_cast<uint32_t>(state), static_cast<uint8_t>(*data));
  }
  return ~static_cast<uint32_t>(state);
}

uint32_t Extend(uint32_t crc, const char* data, size_t size) {
  return __builtin_cpu_supports("sse4.2") ? HardwareExtend(crc, data, size) : SoftwareExtend(crc, data, size);
}

// RocksDB writes this to its log when it opens a database.
std::string IsFastCrc32Supported() {
  return __builtin_cpu_supports("sse4.2") ? "Supported on x86" : "Not supported on x86";
}

}  // namespace ROCKSDB_NAMESPACE::crc32c
