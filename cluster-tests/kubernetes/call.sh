#!/bin/sh
# Calls its upstreams, then responds. The timeout is short because a replaced pod may never respond.
for url in $ASKS $(cat "${ASKS_FILE:-/dev/null}"); do timeout 2 wget -q -O /dev/null "$url"; done
printf 'Content-Type: text/plain\r\n\r\nok\n'
