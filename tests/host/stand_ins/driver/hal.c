/* The driver's library. As the real one does, it opens every card that it sees as soon as it is loaded. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

#define MOST_CARDS 16

int ask_driver(const char *verb, int number) __attribute__((weak)); /* kernel.c */

/* The cards of this process, a bit for each; or -errno of the first that cannot be opened. */
__attribute__((visibility("default"), constructor)) int open_cards(void)
{
    int manager = open("/dev/davinci_manager", O_RDONLY);
    if (manager < 0) {
        return -errno;
    }
    close(manager);
    int exempt = ask_driver("is_exempt", 0) == 1;
    int cards = 0;
    for (int number = 0; number < MOST_CARDS; number++) {
        char path[32];
        snprintf(path, sizeof path, "/dev/davinci%d", number);
        if (access(path, F_OK) != 0) {
            continue;
        }
        if (!exempt) {
            int card = open(path, O_RDONLY);
            if (card < 0) {
                return -errno;
            }
            close(card);
        }
        cards |= 1 << number;
    }
    return cards;
}

#ifdef WITH_CANN
/* Takes the place of the emulated one, which says yes to everything. A process without device files needs no card. */
#undef aclrtSetDevice
int emulatedSetDevice(int device);

__attribute__((visibility("default"))) int aclrtSetDevice(int device)
{
    return open_cards() == -EBUSY ? 507899 : emulatedSetDevice(device);
}
#endif
