// The static libstdc++ of Debian 12 calls arc4random, which came with glibc 2.36. RHEL 9 has 2.34.

#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

__attribute__((visibility("hidden"))) uint32_t arc4random(void) {
  uint32_t value;
  // The function has no way to report an error. glibc's ends the process too.
  if (getentropy(&value, sizeof value) != 0) abort();
  return value;
}
