// libstdc++'s std::random_device calls arc4random, which alone would need glibc 2.36. RHEL 9 has 2.34.
#include <stdlib.h>
#include <unistd.h>

__attribute__((visibility("hidden"))) unsigned arc4random(void) {
    unsigned value;
    if (getentropy(&value, sizeof value)) abort();
    return value;
}
