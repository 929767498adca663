<?php
function price_basket() {
    for ($number = 0; $number < 50000000; $number++) $total = $number % 7;
}

$last = basename($_SERVER['REQUEST_URI']);
usleep(rand(0, 20000));
$context = stream_context_create(['ssl' => ['verify_peer' => false]]);
$url = $last == 'tls' ? $_SERVER['TLS_URL'] : $_SERVER['BACKEND'] . $last;
if ($last == 'burn') price_basket();
else echo file_get_contents($url, false, $context);
