// RocksDB uses the CRC instruction of x86-64 only in a build that requires it. This file checks for it at run time.
#define Extend PortableExtend
#include "util/crc32c.cc"
#undef Extend

namespace rocksdb::crc32c {

#ifdef __x86_64__
__attribute__((target("sse4.2"))) static uint32_t HardwareExtend(uint32_t crc, const char* data, size_t size) {
    uint64_t state = ~crc;
    for (; size >= 8; data += 8, size -= 8) state = __builtin_ia32_crc32di(state, DecodeFixed64(data));
    for (; size > 0; data++, size--) state = __builtin_ia32_crc32qi(state, *data);
    return ~state;
}
#endif

uint32_t Extend(uint32_t crc, const char* data, size_t size) {
#ifdef __x86_64__
    if (__builtin_cpu_supports("sse4.2")) return HardwareExtend(crc, data, size);
#endif
    return PortableExtend(crc, data, size);
}

}  // namespace rocksdb::crc32c
