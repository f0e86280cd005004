// Creates an LZ4-compressed database in the given directory, to show that a prebuilt RocksDB works on this machine.
#include <rocksdb/c.h>
#include <stdio.h>

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    char *error = NULL;
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_options_set_compression(options, rocksdb_lz4_compression);
    rocksdb_t *database = rocksdb_open(options, argv[1], &error);
    if (error) {
        fprintf(stderr, "%s\n", error);
        return 1;
    }
    rocksdb_close(database);
    return 0;
}
