/*
 * The simulated server preloads this replacement for getrandom(2), so that SIMULATION_SEED repeats its run. The order of
 * Rust's hash maps, the crates rand and uuid, and tokio's select! all start from that function.
 */

#include <stdlib.h>
#include <sys/random.h>

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    static int is_seeded;
    (void)flags;
    if (!is_seeded) {
        const char *seed = getenv("SIMULATION_SEED");
        srand48(seed ? atol(seed) : 0);
        is_seeded = 1;
    }
    for (size_t index = 0; index < length; index++) {
        ((unsigned char *)buffer)[index] = (unsigned char)(256 * drand48());
    }
    return (ssize_t)length;
}
