// Linked into the static binaries. The C library would load the modules that /etc/nsswitch.conf names, and some of
// them, such as myhostname, crash a static program. This restricts it to the services that it has built in.

#include <nss.h>

__attribute__((constructor)) static void use_builtin_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
