/* The hash of Lua strings with at least 32 bytes. build.rs makes the interpreter call it. */

#include <stdint.h>
#include <string.h>

/* Each step is reversible, so a difference survives any number of equal words after it. */
static uint64_t mix(uint64_t hash) {
    hash *= UINT64_C(0x9e3779b97f4a7c15);
    return hash ^ (hash >> 32);
}

static uint64_t word_at(const char *bytes) {
    uint64_t word;
    memcpy(&word, bytes, sizeof word);
    return word;
}

unsigned int flotilla_hash_string(const char *bytes, size_t length) {
    /* The last word may overlap the one before it. */
    const char *last = bytes + length - sizeof(uint64_t);
    uint64_t hash = length;
    for (; bytes < last; bytes += sizeof(uint64_t)) {
        hash = mix(hash ^ word_at(bytes));
    }
    return (unsigned int)mix(mix(hash ^ word_at(last)));
}
