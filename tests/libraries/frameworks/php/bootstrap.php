<?php
// Loads Debian's packages, and names the server under test.

foreach (['Cache', 'Container', 'Events', 'Redis'] as $component) {
    require_once "Illuminate/$component/autoload.php";
}
require_once 'Symfony/Component/Cache/autoload.php';

define('PORT', (int) getenv('TEST_PORT'));
if (PORT === 0) {
    throw new LogicException('TEST_PORT is not set; run this suite through pytest');
}
define('HAS_SETS', getenv('TEST_SERVER') === 'redis');
